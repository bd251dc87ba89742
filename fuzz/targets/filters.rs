//! Filters: ours, MLflow's with its orders and pages, CloudWatch's patterns, and SageMaker's searches.

#![no_main]

#[path = "../../frontends/mlflow/src"]
#[expect(unused_imports, reason = "others use them")]
mod mlflow {
    pub mod filter;
}

#[path = "../../frontends/sagemaker/src"]
mod sagemaker {
    pub mod model;
    pub mod sizes;

    pub mod logs {
        mod pattern;

        pub fn read(text: &str) {
            let _ = pattern::translate(text);
        }
    }

    pub mod search {
        mod expression;
        mod property;

        use serde_json::Value;

        /// `SearchExpression` is applied to `Document`.
        pub fn read(request: &Value) {
            let _ = super::model::check("Search", request);
            for root in ["TrainingJob", "TrialComponent", "ModelPackage"] {
                if let Ok(it) = expression::Expression::new(root, &request["SearchExpression"]) {
                    let document = &request["Document"];
                    assert!(it.matches(document, false) || !it.matches(document, true));
                    let _ = it.choices(&["TrainingJobName"]);
                }
            }
        }
    }
}

mod values {
    use chrono::{DateTime, NaiveDate, NaiveDateTime};
    use serde_json::Value;

    cohort_fuzz::items!(
        "frontends/sagemaker/src/values.rs",
        "fn text",
        "fn parse_time",
        "fn number"
    );
}

/// The errors of both fronts, without their answers.
mod error {
    pub struct Error;
    pub type ApiError = Error;
    pub type Result<T, E = Error> = std::result::Result<T, E>;

    impl Error {
        pub fn new(_kind: &str, _message: String) -> Self {
            Self
        }

        pub fn invalid(_message: impl Into<String>) -> Self {
            Self
        }

        pub fn validation(_message: impl Into<String>) -> Self {
            Self
        }

        pub fn value<T: ?Sized>(_name: &str, _value: &T, _why: &str) -> Self {
            Self
        }
    }

    cohort_fuzz::items!("frontends/mlflow/src/error.rs", "const SHOWN_MAX", "fn shown");
}

use coordinator_core::filter::{Cell, Test, check_field, fields_of};
use coordinator_core::kinds::KINDS;

use self::mlflow::filter::{Entity, Field, Language, Searched, Type, Value, page};
use self::sagemaker::{logs, model, search, sizes};

cohort_fuzz::items!("frontends/mlflow/src/search.rs", "const RUNS");

struct Run<'a>(&'a str);

impl Searched for Run<'_> {
    fn value(&self, _: &Field) -> Value<'_> {
        self.0.parse().map_or(Value::Text(self.0.into()), Value::Number)
    }
}

cohort_fuzz::fuzz!(read);

/// A filter, and in the second line a value or the token of a page.
fn read(bytes: &[u8]) {
    if let Ok(request) = sizes::parse(bytes) {
        return search::read(&request);
    }
    let Some((text, value)) = cohort_fuzz::first_line(bytes) else { return };
    for condition in api::protocol::filter::parse(text).unwrap_or_default() {
        let _ = check_field(&condition.field, &fields_of(KINDS));
        let cell = Cell::of(&condition.field, &value.into());
        let _ = Test::new(&condition).map(|test| test.holds(cell.as_ref()));
    }
    for clause in RUNS.filter(text).unwrap_or_default() {
        clause.holds(&Run(value));
    }
    if let Ok(orders) = RUNS.orders(&Vec::from_iter(text.split(','))) {
        let _ = page(vec![Run("1"), Run("NaN"), Run(value)], &orders, 1, Some(value));
    }
    logs::read(text);
}
