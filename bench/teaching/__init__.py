"""The arena, the story and the lab, which show the benchmark to learners."""
