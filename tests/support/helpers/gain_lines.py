"""How the lines about a run's gain begin, for tests that look for all other lines."""

ABOUT_GAIN = (
    r"\d+ hosts train on |\d+% of a step waits for the link|the exchange takes \d+%"
    r"|the program's own collectives take |.* has \d+% of .*'s speed: "
    r"|the global batch is |\S+ of one machine's |Accelerate advances the scheduler "
)
