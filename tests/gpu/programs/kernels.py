"""Compare the compiled kernels on a real GPU with the CPU's codecs; the arguments name the checks.

The script needs no workers, so that it can also run under compute-sanitizer.
"""

import sys
from pathlib import Path

import torch

sys.path.append(str(Path(__file__).parents[2] / "support/helpers"))

from drawn_steps import drawn_steps
from qsgd_vectors import DTYPES, bits_of, drawn

from arignote.drop_in.low_rank import factors
from arignote.drop_in.low_rank.masks import Profile
from arignote.drop_in.qsgd.codec import BLOCK
from arignote.drop_in.qsgd.with_numba import NumbaCodec
from arignote.drop_in.qsgd.with_triton import TritonCodec
from arignote.rules.trickle.passes import with_triton
from arignote.rules.trickle.passes.check import difference
from arignote.rules.trickle.passes.with_torch import TorchPass

GPU = torch.device("cuda", 0)


def qsgd():
    """The messages and their sum have the CPU's bits, also with denormals, inf and NaN."""
    for seed, size in enumerate((1, 63, 64, 65, 1023, 2500, 6400, 6401, 9999, *[200_003] * 3)):
        values = drawn(size, DTYPES[seed % 3], seed)
        senders, rows = (values, values.flip(0), -values / 3), size // BLOCK + 2
        for bits in 4, 8:
            results = []
            for code, device in (TritonCodec(bits), GPU), (NumbaCodec(bits), "cpu"):
                sent = [code.encode(one.to(device), rows, 2**31 - 1 >> seed) for one in senders]
                # The last element shows whether the kernel writes past the end.
                memory = torch.ones(size + 1, dtype=values.dtype, device=device)
                code.decode(torch.stack(sent), memory[:-1])
                results.append((torch.stack(sent).cpu(), bits_of(memory.cpu())))
            assert torch.equal(results[0][0], results[1][0]), f"{size=}, {bits=}: the messages"
            assert torch.equal(results[0][1], results[1][1]), f"{size=}, {bits=}: the sum"


def trickle():
    """The common weights have the CPU's bits, and the rest differs only by rounding."""
    faults = []
    for example in drawn_steps(72, DTYPES):
        updates = example.run(with_triton.TritonPass, GPU), example.run(TorchPass)
        means = example.reduce(with_triton.reduce, GPU), example.reduce(None)
        for results in [updates, means] if example.seed % 9 in (0, 1) else [updates]:
            if fault := difference(*results):
                faults.append(f"{example}: {fault}")
    assert not faults, "\n".join(faults)


def low_rank():
    """The product of two factors equals the product in float64, even under TF32 and bf16."""
    torch.manual_seed(0)
    for count, *sizes in (2, 3072, 768, 140), (1, 2896, 2896, 658), (9, 576, 64, 4):
        shape = factors.Shape(*sizes)
        # Real gradients have uneven rows and a decaying spectrum.
        left = torch.randn(count, shape.rows, shape.columns, device=GPU)
        left *= torch.randn_like(left[..., :1]).exp() / torch.arange(shape.columns).add(1).to(GPU)
        gradients = 1e-4 * left @ torch.randn_like(left[:, : shape.columns])
        profile = Profile.of(gradients)
        message = torch.empty(count, shape.message_bytes, dtype=torch.uint8, device=GPU)
        for precision in "highest", "high", "medium":
            torch.set_float32_matmul_precision(precision)
            start = torch.zeros(count, shape.columns, shape.rank, device=GPU)
            is_nan = profile.mean.isnan()
            for _ in range(3):
                start = factors.encode(gradients, *profile[1:3], start, is_nan, message)
            first, second = factors.decode(message, shape)
            product = first.bmm(second.mT)
            first, second = factors.decode(message.cpu(), shape)
            exact = first.double().bmm(second.double().mT)
            assert torch.equal(product.cpu().double(), exact), (shape, precision)
            assert (product - gradients).norm() < 0.6 * gradients.norm(), (shape, precision)


if __name__ == "__main__":
    for name in sys.argv[1:]:
        globals()[name]()
        print(f"{name} agrees with the CPU")
