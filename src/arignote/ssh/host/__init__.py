"""The code that runs on each host. It imports little, because the first step waits for it."""
