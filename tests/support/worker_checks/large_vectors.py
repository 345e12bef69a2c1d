"""Average, broadcast and send a very large vector: `large_vectors.py BYTES [LIMIT]`.

LIMIT overrides the maximum count that MPI is assumed to support.
"""

import sys

import torch

from arignote.comm import mpi
from arignote.comm.process_groups import open_communicator
from arignote.exchange.exchange import open_exchange

size = int(sys.argv[1])
if len(sys.argv) > 2:
    mpi.LARGEST_COUNT = int(sys.argv[2])
comm = open_communicator(200.0)
vector = torch.empty(size // 4)
places = torch.linspace(0, len(vector) - 1, 1001, dtype=torch.float64).long()


def fill(offset):
    vector.fill_(offset)[places] += torch.arange(1001.0)


def check(offset, what):
    vector[places] -= torch.arange(1001.0)
    assert vector.aminmax() == (offset, offset), what


for route in ("asa", "allreduce"):
    fill(2.0 * comm.rank)
    comm.synchronize(route)
    open_exchange(route, comm).mean_(vector, what=route)
    check(1.0, route)
fill(3.0 + comm.rank)
comm.broadcast_(vector, "a broadcast")
check(3.0, "broadcast")
fill(5.0 + comm.rank)
comm.wait([comm.send(vector, 0, 1) if comm.rank else comm.receive(vector, 1, 1)], "a message")
check(6.0, "message")
# Only with bytes does such a vector have more elements than MPI can count.
counts = vector.view(torch.uint8).fill_(1 + comm.rank)
comm.synchronize("a sum")
comm.allreduce_(counts, "a sum")
assert counts.aminmax() == (3, 3)
print("right")
comm.close()
