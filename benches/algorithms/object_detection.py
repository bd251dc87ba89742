"""Compares object detection on the tree-crowns dataset with the same detector trained in plain torchvision.

The baseline uses the same backbone, head, input size, batch size, epochs and optimiser, with random flips.
pycocotools scores its detections, and Cohort's mAP code must give the same result for them. There is no speed
target. A round takes about five minutes on one core.

Requires torch, torchvision, timm, pycocotools, and the data from `fetch.py tree-crowns`.
"""

import contextlib
import io
import sys
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pair

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "python"))

INPUT_SIZE = 128
TILE_SIZE = 256
BATCH_SIZE = 4
EPOCHS = 8
MIN_MAP = 0.2
JOB = f"""
algorithm = "object-detection"
channels.train.uri = "{{data}}/tree-crowns/train"
channels.validation.uri = "{{data}}/tree-crowns/validation"
[hyperparameters]
base_network = "resnet-18"
image_shape = {INPUT_SIZE}
mini_batch_size = {BATCH_SIZE}
epochs = {EPOCHS}
"""


def load_samples(folder: Path) -> list[tuple[Any, Any]]:
    import torch
    from torchvision.io import decode_image

    samples = []
    for path in sorted(folder.glob("*.png")):
        annotations = ElementTree.parse(path.with_suffix(".xml")).iter("bndbox")
        boxes = torch.tensor([[float(edge.text or "") for edge in box] for box in annotations])
        samples.append((decode_image(str(path), "RGB") / 255, boxes.reshape(-1, 4)))
    return samples


def build_detector() -> Any:
    import timm
    import torch
    from torchvision.models.detection.anchor_utils import AnchorGenerator
    from torchvision.models.detection.fcos import FCOS, FCOSHead
    from torchvision.ops import FeaturePyramidNetwork

    options = {"features_only": True, "out_indices": (2, 3, 4), "feature_cls": "dict"}
    resnet = timm.create_model("resnet18.a1_in1k", pretrained=True, **options)
    backbone = torch.nn.Sequential(
        resnet, FeaturePyramidNetwork(resnet.feature_info.channels(), 128)
    )
    backbone.out_channels = 128
    anchors = AnchorGenerator([(8,), (16,), (32,)], [(1.0,)] * 3)
    detection_options = {"score_thresh": 0.05, "nms_thresh": 0.45, "detections_per_img": 300}
    # 128 input channels, 1 anchor per location, 1 class and 2 convolution layers.
    head = FCOSHead(128, 1, 1, 2)
    return FCOS(
        backbone,
        1,
        INPUT_SIZE,
        INPUT_SIZE,
        anchor_generator=anchors,
        head=head,
        **detection_options,
    )


def map_by_pycocotools(true_boxes: list[Any], detections: list[Any]) -> float:
    from pycocotools.coco import COCO
    from pycocotools.cocoeval import COCOeval

    def build_annotation(image: int, box: list[float], **extra_fields: Any) -> dict[str, Any]:
        box = [box[0], box[1], box[2] - box[0], box[3] - box[1]]
        return {
            "image_id": image,
            "category_id": 1,
            "bbox": box,
            "area": box[2] * box[3],
            **extra_fields,
        }

    annotations = [
        build_annotation(image_id, box, iscrowd=0)
        for image_id, boxes in enumerate(true_boxes)
        for box in boxes
    ]
    results = [
        build_annotation(image_id, box, score=confidence)
        for image_id, pairs in enumerate(detections)
        for confidence, box in pairs
    ]
    truth = COCO()
    truth.dataset = {
        "info": {},
        "images": [{"id": image_id} for image_id in range(len(true_boxes))],
        "categories": [{"id": 1}],
        "annotations": [
            annotation | {"id": number} for number, annotation in enumerate(annotations, 1)
        ],
    }

    with contextlib.redirect_stdout(io.StringIO()):
        truth.createIndex()
        evaluator = COCOeval(truth, truth.loadRes(results), "bbox")
        evaluator.params.maxDets = [300]
        evaluator.evaluate()
        evaluator.accumulate()
    # Select IoU 0.5 and all object sizes.
    return float(evaluator.eval["precision"][0, :, 0, 0, 0].mean())


def map_by_cohort(true_boxes: list[Any], detections: list[Any]) -> float:
    from cohort.algorithms.object_detection import objects, precision

    boxes = [[objects.Box(0, box) for box in image] for image in true_boxes]
    matches = []
    for pairs, image_boxes in zip(detections, boxes, strict=True):
        matches += precision.match_detections(
            [precision.Detection(0, *detection) for detection in pairs], image_boxes, 0.5
        )
    return float(
        precision.average_precision_by_class(matches, (box for image in boxes for box in image))[0]
    )


def run_torchvision(data: Path, clock: pair.Clock) -> float:
    import timm  # noqa: F401
    import torch

    clock.start()
    torch.manual_seed(0)
    train = load_samples(data / "tree-crowns/train")
    validation = load_samples(data / "tree-crowns/validation")
    model = build_detector()
    loader = torch.utils.data.DataLoader(train, BATCH_SIZE, shuffle=True, collate_fn=list)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3, weight_decay=5e-4, fused=True)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(
        optimizer, 1e-3, EPOCHS * len(loader), pct_start=0.1
    )

    for batch in (batch for _ in range(EPOCHS) for batch in loader):
        images = []
        targets = []
        for image, boxes in batch:
            if torch.rand(1) < 0.5:
                image = image.flip(2)
                boxes = boxes[:, [2, 1, 0, 3]]
                boxes[:, ::2] = TILE_SIZE - boxes[:, ::2]
            images.append(image)
            targets.append({"boxes": boxes, "labels": torch.zeros(len(boxes), dtype=torch.int64)})
        optimizer.zero_grad()
        torch.stack([*model(images, targets).values()]).sum().backward()
        optimizer.step()
        scheduler.step()

    with torch.no_grad():
        predictions = model.eval()([image for image, _ in validation])
    clock.stop()

    true_boxes = [boxes.tolist() for _, boxes in validation]
    detections = [
        list(zip(it["scores"].tolist(), it["boxes"].tolist(), strict=True)) for it in predictions
    ]
    reference_mean_ap = map_by_pycocotools(true_boxes, detections)
    cohort_mean_ap = map_by_cohort(true_boxes, detections)
    if abs(reference_mean_ap - cohort_mean_ap) > 1e-6:
        sys.exit(
            f"pycocotools finds an mAP of {reference_mean_ap}, and Cohort's code {cohort_mean_ap}"
        )
    return reference_mean_ap


def read_job_map(data: Path, result: dict[str, Any]) -> float:
    mean_ap = float(result["metrics"]["validation:mAP"])
    if mean_ap < MIN_MAP:
        sys.exit(f"Cohort's mAP is {mean_ap}, expected at least {MIN_MAP}")
    return mean_ap


if __name__ == "__main__":
    peers = {"torchvision": run_torchvision}
    # A higher mAP is better, and 0.0 means that there is no speed target.
    pair.main(pair.Case("tree-crowns", JOB, peers, "validation:mAP", True, 0.0, read_job_map))
