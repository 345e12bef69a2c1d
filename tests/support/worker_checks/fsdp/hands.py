"""Patterns of direct shard access in training scripts. All are valid in plain FSDP on any mesh."""

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor


class Hands:
    """The base class for a script's direct operations on a `model` that is sharded on `mesh`."""

    is_right = False
    """Whether the result must match plain FSDP on a 1D mesh too."""

    def __init__(self, model, mesh):
        self.parameters = [one for one in model.parameters() if one.requires_grad]
        self.mesh = mesh
        self.group = mesh.get_group(mesh.ndim - 1)

    def seed(self, usual):
        return usual

    def before_update(self):
        pass

    def finish(self):
        pass

    def clip(self, squares):
        every = [torch.empty(()) for _ in range(self.group.size())]
        dist.all_gather(every, torch.tensor(squares), group=self.group)
        for one in self.parameters:
            one.grad.div_(max(1.0, float(sum(every)) ** 0.5))


class Norm(Hands):
    def before_update(self):
        self.clip(sum(float(one.grad._local_tensor.square().sum()) for one in self.parameters))


class Items(Hands):
    def before_update(self):
        self.clip(sum(one.grad.square().sum().item() for one in self.parameters))


class Average(Hands):
    is_right = True

    def __init__(self, model, mesh):
        super().__init__(model, mesh)
        self.means = [one.to_local().detach().clone() for one in self.parameters]

    def before_update(self):
        for mean, one in zip(self.means, self.parameters, strict=True):
            mean.lerp_(one.to_local().detach(), 0.5)

    def finish(self):
        for mean, one in zip(self.means, self.parameters, strict=True):
            layout = {"shape": one.shape, "stride": one.stride()}
            one.data.copy_(DTensor.from_local(mean, self.mesh, one.placements, **layout))


class Owners(Hands):
    """Normalizes each gradient on one owner rank, after which every rank takes its shard."""

    is_right = True

    def before_update(self):
        for number, one in enumerate(self.parameters):
            mesh = one.device_mesh
            last = mesh.ndim - 1
            owner = number % mesh.size(last)
            gradient = one.grad.full_tensor()
            scale = 1 + gradient.norm() * (mesh.get_local_rank(last) == owner)
            dist.broadcast(scale, group=mesh.get_group(last), group_src=owner)
            one.grad.to_local().div_(scale)


class Data(Hands):
    def seed(self, usual):
        mesh = self.parameters[0].device_mesh
        return sum(10**axis * place for axis, place in enumerate(mesh.get_coordinate()))


HANDS = {"norm": Norm, "items": Items, "ema": Average, "owners": Owners, "data": Data}
