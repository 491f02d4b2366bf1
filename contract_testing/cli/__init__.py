"""The commands `chandlery dev` and `chandlery trace`."""
