//! An image with the objects in it.

use std::collections::BTreeSet;

use api::count;
use api::picture::Found;
use api::shown::clip;
use maud::{Markup, html};

use super::{colour, cut, legend};

const BOXES_MAX: usize = 500;
/// With more detections than this, their scores would hide the image.
const SCORES_MAX: usize = 30;
const NAMED_MAX: usize = 20;
/// Orange stands out on more photos than blue.
const FIRST_COLOUR: usize = 1;
/// The longer side of the drawing.
const SIDE: f32 = 300.0;

/// `image`: the address of the JPEG file.
pub(super) fn draw(image: &str, size: [u32; 2], boxes: &[Found]) -> Markup {
    let longer = size[0].max(size[1]).max(1) as f32;
    let [width, height] = size.map(|side| (side as f32 / longer * SIDE).round().max(SIDE / 10.0));
    let placed =
        boxes.iter().take(BOXES_MAX).filter(|it| it.corners.iter().all(|it| it.is_finite()));
    let (found, annotated): (Vec<_>, Vec<_>) = placed.partition(|it| it.score.is_some());
    let labels = Vec::from_iter(found.iter().map(|it| &*it.label).collect::<BTreeSet<_>>());
    let frame = |one: &Found| {
        let [left, top, right, bottom] = one.corners.map(|corner| corner.clamp(0.0, 1.0));
        let (x, y) = (left.min(right) * width, top.min(bottom) * height);
        [x, y, (right - left).abs() * width, (bottom - top).abs() * height]
            .map(|it| (it * 10.0).round() / 10.0)
    };
    let summary = format!(
        "{} and {}.",
        count(found.len(), "detection"),
        count(annotated.len(), "annotation")
    );
    let named = labels
        .iter()
        .take(NAMED_MAX)
        .enumerate()
        .map(|(at, label)| (colour(at + FIRST_COLOUR), *label));
    html! {
        svg.photo viewBox={ "0 0 " (width) " " (height) } role="img" aria-label={ "An image with " (summary) } {
            image href=(image) width=(width) height=(height) preserveAspectRatio="none" {}
            @for one in &annotated {
                @let [x, y, wide, high] = frame(one);
                rect.annotated x=(x) y=(y) width=(wide) height=(high) { title { (clip(&one.label, 80)) } }
            }
            @for one in &found {
                @let ([x, y, wide, high], score) = (frame(one), one.score.filter(|it| it.abs() < 1e3));
                @let score = score.map(|it| format!("{it:.2}")).unwrap_or_default();
                g class=(colour(labels.binary_search(&&*one.label).unwrap_or(0) + FIRST_COLOUR)) {
                    rect x=(x) y=(y) width=(wide) height=(high) { title { (clip(&one.label, 80)) " " (score) } }
                    @if found.len() <= SCORES_MAX { text x=(x.min(width - 26.0) + 2.0) y=(y.max(12.0) - 3.0) { (score) } }
                }
            }
        }
        (legend(named.chain((!annotated.is_empty()).then(|| ("dashed".to_owned(), "annotated")))))
        (cut(BOXES_MAX, boxes.len(), "boxes"))
        @if !boxes.is_empty() { figcaption { (summary) } }
    }
}
