"""Train two models of the same shape on four workers, with a separate pair of workers for each."""

import torch

from arignote.config.exchange_spec import exchange_spec
from arignote.config.rule_spec import rule_spec
from arignote.session.entry_point import Advice, Choices
from arignote.session.process import process
from arignote.session.start import detach, start_session

workers = process().groups.workers
group = workers.rank % 2
peers = workers.split(group)
choices = Choices(Advice(*["the test"] * 6), False, False, True)
for rule in ("bsp", "local-sgd:period=2", "trickle:one_in=1,delay=1"):
    module = torch.nn.Linear(1, 1, bias=False)
    module.weight.data.fill_(100 * workers.rank)
    optimizer = torch.optim.SGD(module.parameters(), 0.2)
    how = rule_spec(rule), exchange_spec("auto"), choices
    session = start_session(module, [optimizer], *how, timeout_seconds=280, peers=peers)
    assert module.weight.item() == 100 * group
    for _ in range(40):
        optimizer.zero_grad()
        (module(torch.ones(1)) - 10 * workers.rank).square().sum().backward()
        optimizer.step()
    detach(session)
    # The two peers pull toward 0 and 20, or toward 10 and 30.
    assert abs(module.weight.item() - 10 * (1 + group)) < 0.5, (rule, module.weight)
