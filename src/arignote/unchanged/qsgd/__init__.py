"""qsgd: DDP's mean of the gradients, of which only 8 or 4 bits each cross the link.

    g = sum over the hosts of round(the sum of the host's gradients / the number of workers)

`round` is random, and its mean is exact. All workers decode the same bytes in the same order, so
they get the same g, and keep identical weights. It is a communication hook on torch's own reducer,
so a script means what it means under DDP.

    sums.py       a bucket's pieces and their seeds; FSDP's units come here too
    route.py      the messages of one piece of a bucket, within a host and between the hosts
    over_gloo.py  how those between the hosts travel on CPUs under gloo
    pipeline.py   when each message starts, and why that order is safe
    code.py       the rounding, with torch's operations; fastest.py takes Numba or Triton for it
    step.py       which part of a step the link is to blame for
    choice.py     how many bits the link allows, from the timings of timer.py
    decision.py   whether the rule auto gains by handing over to `trickle`
    start.py      the size of the buckets, and the tensors that DDP's constructor sends

Start reading at `ddp/hook.py`, which follows a backward pass from a bucket to its future. DDP,
FSDP2 and DeepSpeed all use this package through `unchanged/driver.py`. The launcher imports this
package for `options.py`, so this file imports nothing.

Alistarh et al., QSGD, arXiv 1610.02132. Like Theano-MPI's `asa16`, it sends few bits and sums in
full precision.
"""
