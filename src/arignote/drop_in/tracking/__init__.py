"""Track a script's optimizers and collectives, and report them to the rules and the checks."""
