"""When workers exchange, with whom, and how what they get is mixed in; one file a rule.

A rule gets local tensors and a communicator of peers. `base.py` is the contract, and its private
hooks are only reached through `driver.py`. The rules qsgd and auto need no engine, and lie in
`unchanged/`.
"""
