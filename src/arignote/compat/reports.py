"""Add the first release's keys to `--json` reports, for backward compatibility.

If a key has changed its meaning since that release, the current meaning is kept.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

_STEP_NAMES = {"forward + backward": "forward_backward", "one worker": "one_worker"}
_RUN_KEYS = {"auto after switching to trickle": "auto after its hand-over"}


def bench_keys(report: dict[str, Any], name: str, given: dict[str, Any]) -> dict[str, Any]:
    """Add the legacy keys to the report of `arignote bench NAME`, run with the options `given`."""
    machine = report["machine"]
    machine |= {"load_before": given["load"], "threads_per_worker": machine["threads"]}
    ratios_of = {row.get("name"): row.get("ratios") for row in report["rows"]}
    ours: dict[str, float] = ratios_of.get("arignote") or {}
    loaded = _loaded(given, machine) if name == "loader" else {}
    for row in report["rows"]:
        if "group" not in row:
            continue
        # A group begins with its number of elements, of parameters or of loaders.
        number = int(row["group"].partition(" ")[0].replace(",", ""))
        row |= {"spread": row["quartiles"], "wire_bytes": row["sent_bytes"]}
        if name == "loader":
            row |= {"kind": "loader", "loaders": number, "batch_size": given["batch_size"]}
            row["images_per_second"] = row["samples_per_second"]
            row |= loaded | row.pop("details", {})
            if row["kind"] == "index":
                del row["loaders"]
            elif row["kind"] != "loader" and row["name"] == "prepared":
                row["name"] = "shards"
        else:
            row["elements"] = number
        ratios = row["ratios"]
        if row["name"] in ours:
            ratios["arignote"] = 1 / ours[row["name"]]
        ratios |= {old: ratios[new] for new, old in _STEP_NAMES.items() if new in ratios}
        if given.get("steps"):
            # Only the first release had --steps, so this caller expects the legacy row names.
            row["name"] = _STEP_NAMES.get(row["name"], row["name"])
    return {**report, "commit": machine["arignote"]}


def _loaded(given: dict[str, Any], machine: dict[str, Any]) -> dict[str, Any]:
    """Describe the dataset used by `bench loader`, and add the decoder versions to `machine`."""
    import PIL.features

    turbo = PIL.features.version("libjpeg_turbo")
    jpeg = f"libjpeg-turbo {turbo}" if turbo else f"libjpeg {PIL.features.version('jpg')}"
    machine |= {"pillow": PIL.__version__, "jpeg": jpeg}
    sizes = [path.stat().st_size for path in Path(given["images"]).glob("train/*/*")]
    return {
        "images": len(sizes),
        "made": given["data"] is None,
        "size": given["size"],
        "file_bytes": sum(sizes),
        "shard_bytes": Path(given["prepared"], "x_train.npy").stat().st_size,
    }


def inference_keys(result: dict[str, Any]) -> dict[str, Any]:
    """Add the legacy keys to the result of `arignote evaluate` or `arignote infer`."""
    if result.get("metrics", {}).get("error") is not None:
        # With at most five classes, the right one is always among the best five.
        result = {**result, "metrics": {"error_top5": 0.0, **result["metrics"]}}
    return {**result, "remarks": result["warnings"]}


def doctor_keys(report: dict[str, Any]) -> dict[str, Any]:
    """Add the legacy keys to the report of `arignote doctor`.

    The `facts` key describes the first host that responded.
    """
    mpi, facts = report["mpi"], {}
    for host in filter(None, reversed(report["hosts"].values())):
        packages = dict(host["software"])
        python, library = packages.pop("Python", ""), packages.pop("MPI", "")
        packages["arignote"], _, code = packages.get("arignote", "").partition(" (code ")
        host |= {"python": python, "packages": packages, "code": code.rstrip(")")}
        host |= {"mpi": library, "devices": host["gpus"]}
        host["mpi_problem"] = library if library.startswith("unusable") else ""
        host["cuda_aware"] = {"yes": True, "no": False}.get(mpi.get("CUDA-aware"))
        facts = {
            "python": python,
            "host": host["node"],
            "cores": str(host["cores"]),
            "memory": f"{host['free_memory_gib']} of {host['memory_gib']} GiB free",
            "shared memory": f"{host['free_shared_memory_gib']} GiB free",
            "MPI": library,
            "torch": packages.get("torch", ""),
            "devices": ", ".join(gpu["name"] for gpu in host["gpus"]) or "cpu",
            **host["topology"],
        }
    facts |= {key: mpi[key] for key in ("launcher", "ULFM", "binding") if key in mpi}
    if "thread level" in mpi:
        facts |= {"thread level": mpi["thread level"].lower(), "CUDA-aware MPI": mpi["CUDA-aware"]}
    return {**report, "facts": facts}


def doctor_train_keys(report: dict[str, Any]) -> dict[str, Any]:
    """Give the test runs of `arignote doctor --train` the keys that they were released with."""
    runs = {_RUN_KEYS.get(name, name): row for name, row in report["runs"].items()}
    return {**report, "runs": runs}
