"""Load Triton's driver module, and make cubins and launchers for the kernels of both rules."""

import json
import os
import shutil
import sys
from pathlib import Path

import cuda_stand_in

if os.environ["RANK"] == "0":
    sys.exit()
assert not any(map(shutil.which, ["cc", "gcc", "clang"]))
assert "TORCH_DISABLE_NATIVE_JIT" not in os.environ
os.environ["TRITON_LIBCUDA_PATH"] = str(Path(cuda_stand_in.__file__).parent)
del cuda_stand_in.ADAPTERS["triton"]  # Its interpreter would compile nothing.


def main():
    import torch
    import triton
    from triton.backends.nvidia.driver import CudaDriver

    from arignote.drop_in.qsgd import with_triton as qsgd
    from arignote.rules.trickle.passes import with_triton as trickle
    from arignote.rules.trickle.passes.check import Example

    driver, cubins = CudaDriver(), {}
    triton.runtime.driver.set_active(driver)

    def compile_only(kernel, programs, *arguments):
        compiled = kernel.warmup(*arguments, grid=(programs,), **qsgd.OPTIONS)
        driver.launcher_cls(compiled.src, compiled.metadata)
        cubins[kernel.__name__] = compiled.asm["cubin"][1:4].decode()

    qsgd.launch = trickle.launch = compile_only
    code, values = qsgd.TritonCodec(4), torch.ones(1000)
    code.decode(code.encode(values, 16, 0)[None], values)
    Example(torch.float32, 15).run(trickle.TritonPass)
    Path("cubins.json").write_text(json.dumps(cubins))


main()
