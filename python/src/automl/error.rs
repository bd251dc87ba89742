//! The errors of AutoML training options. A flow is the list of steps that prepare the table.

use crate::flow::FlowError;

/// The options of an AutoML training run are incomplete or contradict each other.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum TrainingOptionsError {
    /// A forecasting option is set without a horizon.
    #[error("`{option}` only applies to forecasts: add `horizon`, the number of steps to forecast")]
    MissingHorizon {
        /// The option's name.
        option: &'static str,
    },
    /// A splitting option is set for a forecast.
    #[error("a forecast is tested on the last steps of each series: remove `{option}`")]
    SplitWithForecast {
        /// The option's name.
        option: &'static str,
    },
    /// An option for classes or rows is set for a forecast.
    #[error("`{option}` does not apply to forecasts: remove it")]
    OptionWithForecast {
        /// The option's name.
        option: &'static str,
    },
    /// Both a test table and a test fraction are given.
    #[error("with a test table, no rows are held out: remove `test-fraction`")]
    TestFractionWithTestTable,
    /// No target column is named.
    #[error("specify the column to predict with `--target COLUMN`")]
    MissingTarget,
    /// The flow and the options name different targets.
    #[error("the flow's target is `{flow_target}`, not `{requested}`: change it in the flow")]
    TargetMismatch {
        /// The flow's target, escaped.
        flow_target: String,
        /// The target in the options, escaped.
        requested: String,
    },
    /// Neither a table nor a flow is given.
    #[error("expected a table or a flow")]
    MissingData,
    /// An option is set that has no effect, because the flow's steps decide instead.
    #[error("`{option}` has no effect with a flow: change the flow's steps instead")]
    OptionWithFlow {
        /// The option's name.
        option: &'static str,
    },
    /// A table of the flow has the name of a training channel.
    #[error("the flow has a table named `{name}`: rename it")]
    ReservedTableName {
        /// The table's name.
        name: &'static str,
    },
    /// The flow is invalid.
    #[error(transparent)]
    Flow(#[from] FlowError),
}

api::error_into_message!(TrainingOptionsError);
