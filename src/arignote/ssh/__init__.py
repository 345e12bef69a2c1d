"""`arignote run` over ssh: start torchrun on each host, and bring the working folder along.

    launcher --- ssh's stdin and stdout ---> agent ---> torchrun ---> keeper ---> worker
    (run.py)        (channel.py)                       (host/)

The launcher has one agent on each host, also on its own. An agent ends everything that it has
started when its channel closes or falls silent, so no process outlives the run. Files travel
through that channel too (`files/`). Only the workers' tunnel is another connection (`way.py`).
"""
