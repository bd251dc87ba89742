//! Charts that the console draws for a trained model. An algorithm stores their data with the
//! model.

use serde::{Deserialize, Serialize};

/// The maximum number of points, bars or cells that a chart should have.
pub const MAX_CHART_POINTS: usize = 2500;

/// One chart of a trained model.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ModelChart {
    /// Names the chart's subject and its data channel.
    pub title: String,
    /// The data to plot.
    #[serde(flatten)]
    pub figure: Figure,
}

/// The type and data of a chart.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub enum Figure {
    /// A confusion matrix.
    Confusion {
        /// At most 50 class labels. The last label may represent all remaining classes.
        labels: Vec<String>,
        /// For each true class, how often each class was predicted.
        counts: Vec<Vec<u64>>,
    },
    /// ROC curves of a classifier.
    Roc {
        /// For binary classification, a single curve with the second class as the positive class.
        /// Otherwise, a one-vs-rest curve per class.
        curves: Vec<RocCurve>,
    },
    /// The errors of a regression.
    Residuals {
        /// The prediction and the true value of some rows.
        points: Vec<[f32; 2]>,
    },
    /// Rows or words, projected to a plane.
    Clusters {
        /// The projected coordinates.
        points: Vec<[f32; 2]>,
        /// The cluster or class of each point. May be empty.
        #[serde(default)]
        groups: Vec<u32>,
        /// The name of each point. May be empty.
        #[serde(default)]
        names: Vec<String>,
        /// The centre of each cluster; may be empty.
        #[serde(default)]
        centres: Vec<[f32; 2]>,
    },
    /// Named amounts, such as the variance of each component.
    Bars {
        /// Names and amounts.
        bars: Vec<(String, f32)>,
    },
    /// The end of a series, and the forecast of its last values.
    Forecast {
        /// The true values, with `None` for missing ones.
        values: Vec<Option<f32>>,
        /// The index in `values` at which the forecast starts. The forecast may extend past the end
        /// of `values`.
        start: usize,
        /// Pairs of a quantile level (such as 0.1, 0.5 or 0.9) and its forecast, in ascending order
        /// of level.
        quantiles: Vec<(f32, Vec<f32>)>,
    },
    /// Rows in their order, with their anomaly scores.
    Anomalies {
        /// The number of the row, the value of one feature, and the score.
        points: Vec<(u64, f32, f32)>,
        /// The feature's name.
        feature: String,
        /// Scores above this threshold are anomalies.
        threshold: f32,
    },
    /// An image with the objects in it.
    Boxes {
        /// A JPEG file, in Base64.
        jpeg: String,
        /// The image's width and height.
        size: [u32; 2],
        /// The predicted and ground-truth boxes.
        boxes: Vec<BoundingBox>,
    },
}

/// The ROC curve of a class.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RocCurve {
    /// The class.
    pub label: String,
    /// The area under the full curve. `points` may hold only a subset of that curve's points.
    pub area: f32,
    /// Pairs of false positive rate and true positive rate, from 0 to 1.
    pub points: Vec<[f32; 2]>,
}

/// The bounding box of an object in an image.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BoundingBox {
    /// The object's class.
    pub label: String,
    /// The model's confidence. `None` for a ground-truth box.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub score: Option<f32>,
    /// Left, top, right and bottom, from 0 to 1.
    pub corners: [f32; 4],
}
