"""All-reduce algorithms, which Arignote calls routes, with one algorithm per module."""
