"""Black-box tests of networks in which each validator is a real process."""
