"""How the messages about a run's speedup begin, for tests that look for all other messages."""

ABOUT_GAIN = (
    r"the estimated speedup on \d+ hosts is at most "
    r"|the global batch size is |Accelerate advances the learning rate scheduler "
)
