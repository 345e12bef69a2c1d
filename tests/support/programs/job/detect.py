"""Validate, train and revalidate an object detector with the Ultralytics Python API."""

import json
import os
from pathlib import Path

from ultralytics import YOLO

if __name__ == "__main__":
    model = YOLO("detector.yaml")
    options = {"data": "boxes.yaml", "imgsz": 64, "project": Path.cwd() / "runs", "plots": False}
    before = model.val(**options)
    results = model.train(epochs=2, batch=8, nbs=8, **options)
    end = {
        "device": str(model.trainer.device),
        "folder": model.trainer.save_dir.name,
        "batch": model.trainer.train_loader.batch_size,
        "weights": [weight.tolist() for weight in model.parameters()],
        "boxes": [
            int(score.nt_per_class.sum()) for score in (before, results, model.val(**options))
        ],
    }
    Path(f"end-{os.environ['RANK']}.json").write_text(json.dumps(end))
