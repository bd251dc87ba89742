//! Fuzzes Cohort filters, MLflow filters with ordering and pagination, CloudWatch log patterns and
//! SageMaker searches.

#![no_main]

#[path = "../../frontends/mlflow/src"]
#[expect(unused_imports, reason = "only the rest of the crate uses these re-exports")]
mod mlflow {
    pub mod filter;
}

#[path = "../../frontends/sagemaker/src"]
mod sagemaker {
    pub mod model;
    pub mod sizes;

    pub mod logs {
        mod pattern;

        pub fn fuzz(text: &str) {
            let _ = pattern::to_regexes(text);
        }
    }

    pub mod search {
        mod expression;
        mod property;

        use serde_json::Value;

        /// `SearchExpression` is applied to `Document`.
        pub fn fuzz(request: &Value) {
            let _ = super::model::validate_request("Search", request);
            for root in ["TrainingJob", "TrialComponent", "ModelPackage"] {
                if let Ok(expression) =
                    expression::Expression::new(root, &request["SearchExpression"])
                {
                    let document = &request["Document"];
                    assert!(
                        expression.matches(document, false) || !expression.matches(document, true)
                    );
                    let _ = expression.allowed_values(&["TrainingJobName"]);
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
        "fn get_str",
        "fn parse_time",
        "fn parse_lossless_number"
    );
}

/// Stubs for both frontends' errors, without the HTTP responses.
mod error {
    pub struct MlflowError;
    pub type ApiError = MlflowError;
    pub type Result<T, E = MlflowError> = std::result::Result<T, E>;

    impl MlflowError {
        pub fn new(_kind: &str, _message: String) -> Self {
            Self
        }

        pub fn invalid(_message: impl Into<String>) -> Self {
            Self
        }

        pub fn validation(_message: impl Into<String>) -> Self {
            Self
        }

        pub fn value<T: ?Sized>(_name: &str, _value: &T, _reason: &str) -> Self {
            Self
        }
    }

    cohort_fuzz::items!(
        "frontends/mlflow/src/error.rs",
        "const MAX_QUOTED_CHARS",
        "fn sanitize_for_message"
    );
}

use coordinator_core::filter::{Cell, FieldFilter, check_field, filterable_fields};
use coordinator_core::kinds::KINDS;

use self::mlflow::filter::{
    FieldEntity, FieldType, FieldValue, SearchField, SearchSchema, Searchable, paginate,
};
use self::sagemaker::{logs, model, search, sizes};

cohort_fuzz::items!("frontends/mlflow/src/search.rs", "const RUN_SCHEMA");

struct MockRun<'a>(&'a str);

impl Searchable for MockRun<'_> {
    fn value(&self, _: &SearchField) -> FieldValue<'_> {
        self.0.parse().map_or(FieldValue::Text(self.0.into()), FieldValue::Number)
    }
}

cohort_fuzz::fuzz!(fuzz_input);

/// The first line is a filter, and the second is a field value or a page token.
fn fuzz_input(bytes: &[u8]) {
    if let Ok(request) = sizes::parse_request(bytes) {
        return search::fuzz(&request);
    }
    let Some((text, value)) = cohort_fuzz::split_first_line(bytes) else { return };
    for condition in api::protocol::filter::parse(text).unwrap_or_default() {
        let _ = check_field(&condition.field, &filterable_fields(KINDS));
        let cell = Cell::from_json(&condition.field, &value.into());
        let _ = FieldFilter::new(&condition).map(|filter| filter.matches(cell.as_ref()));
    }
    for clause in RUN_SCHEMA.parse_filter(text).unwrap_or_default() {
        clause.matches(&MockRun(value));
    }
    if let Ok(orders) = RUN_SCHEMA.parse_order_by(&Vec::from_iter(text.split(','))) {
        let _ =
            paginate(vec![MockRun("1"), MockRun("NaN"), MockRun(value)], &orders, 1, Some(value));
    }
    logs::fuzz(text);
}
