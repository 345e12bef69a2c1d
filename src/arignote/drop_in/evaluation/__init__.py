"""Give all workers identical weights when they evaluate under `trickle`, as they have under DDP.

Otherwise, each worker would get another validation loss, and would stop early or lower its learning
rate at another time. DDP, FSDP and DeepSpeed all use this package:

    the script calls `eval()`, or runs the model without gradients    triggers.py
    no forward pass is waiting for its backward pass                  pending.py
    the workers agree on whether all of them are evaluating           vote.py
    if so, they average their weights                                 rules/trickle/averaging.py
    the differences are sent in 4 bits, over qsgd's route             quantized_sum.py
"""
