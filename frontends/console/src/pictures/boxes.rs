//! Draws an image with the bounding boxes of detected and annotated objects.

use std::collections::BTreeSet;

use api::chart::BoundingBox;
use api::display::truncate;
use api::format_count;
use maud::{Html, html};

use super::{colour_classes, render_legend, truncation_note};

const MAX_BOXES: usize = 500;
/// With more detections than this, their scores would hide the image.
const MAX_SCORE_LABELS: usize = 30;
const MAX_LEGEND_ENTRIES: usize = 20;
/// Start at palette index 1 (orange), which stands out on more photos than index 0 (blue).
const FIRST_COLOUR: usize = 1;
/// The length of the drawing's longer side, in SVG units.
const LONG_SIDE_LENGTH: f32 = 300.0;

/// Draws `boxes` over the JPEG at `image_url`.
pub(super) fn draw(image_url: &str, size: [u32; 2], boxes: &[BoundingBox]) -> Html {
    let long_side = size[0].max(size[1]).max(1) as f32;
    let [width, height] = size.map(|side| {
        (side as f32 / long_side * LONG_SIDE_LENGTH).round().max(LONG_SIDE_LENGTH / 10.0)
    });

    let finite_boxes =
        boxes.iter().take(MAX_BOXES).filter(|it| it.corners.iter().all(|it| it.is_finite()));
    let (detections, annotations): (Vec<_>, Vec<_>) =
        finite_boxes.partition(|it| it.score.is_some());
    let labels = Vec::from_iter(detections.iter().map(|it| &*it.label).collect::<BTreeSet<_>>());
    let to_rect = |bounding_box: &BoundingBox| {
        let [left, top, right, bottom] = bounding_box.corners.map(|corner| corner.clamp(0.0, 1.0));
        let x = left.min(right) * width;
        let y = top.min(bottom) * height;
        [x, y, (right - left).abs() * width, (bottom - top).abs() * height]
            .map(|it| (it * 10.0).round() / 10.0)
    };

    let summary = format!(
        "{} and {}.",
        format_count(detections.len(), "detection"),
        format_count(annotations.len(), "annotation")
    );
    let legend_entries = labels
        .iter()
        .take(MAX_LEGEND_ENTRIES)
        .enumerate()
        .map(|(index, label)| (colour_classes(index + FIRST_COLOUR), *label));

    html! {
        svg.photo viewBox={ "0 0 " (width) " " (height) } role="img" aria-label={ "An image with " (summary) } {
            image href=(image_url) width=(width) height=(height) preserveAspectRatio="none" {}
            @for bounding_box in &annotations {
                @let [x, y, box_width, box_height] = to_rect(bounding_box);
                rect.annotated x=(x) y=(y) width=(box_width) height=(box_height) { title { (truncate(&bounding_box.label, 80)) } }
            }
            @for bounding_box in &detections {
                @let ([x, y, box_width, box_height], score) = (to_rect(bounding_box), bounding_box.score.filter(|it| it.abs() < 1e3));
                @let score = score.map(|it| format!("{it:.2}")).unwrap_or_default();
                g class=(colour_classes(labels.binary_search(&&*bounding_box.label).unwrap_or(0) + FIRST_COLOUR)) {
                    rect x=(x) y=(y) width=(box_width) height=(box_height) { title { (truncate(&bounding_box.label, 80)) " " (score) } }
                    @if detections.len() <= MAX_SCORE_LABELS { text x=(x.min(width - 26.0) + 2.0) y=(y.max(12.0) - 3.0) { (score) } }
                }
            }
        }
        (render_legend(legend_entries.chain((!annotations.is_empty()).then(|| ("dashed".to_owned(), "annotated")))))
        (truncation_note(MAX_BOXES, boxes.len(), "boxes"))
        @if !boxes.is_empty() { figcaption { (summary) } }
    }
}
