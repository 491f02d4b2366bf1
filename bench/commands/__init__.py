"""The benchmark's commands. `bench/cli.py` defines their arguments."""
