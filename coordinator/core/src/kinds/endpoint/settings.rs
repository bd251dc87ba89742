//! Validates the serving settings of an endpoint variant.

use api::spec::serving::DataCaptureConfig;

use super::record::VariantSpec;

/// Upper limit for both threads per replica and requests per batch.
const MAX_COUNT: u32 = 4_096;
/// Maximum number of feature groups looked up for one request.
const MAX_FEATURE_LOOKUPS: usize = 20;

/// Validates a variant's serving settings and derives its capture folder from the endpoint and
/// variant names.
pub(super) fn admit(endpoint: &str, variant: &mut VariantSpec) -> Result<(), String> {
    let name = &variant.name;
    let serving = &mut variant.serving;
    for (label, count) in [("threads", serving.threads), ("requests in a batch", serving.batch_max)]
    {
        if let Some(count) = count.filter(|count| !(1..=MAX_COUNT).contains(count)) {
            return Err(format!("variant {name} has {count} {label}: expected 1 to {MAX_COUNT}"));
        }
    }

    super::asynchronous::validate(serving)?;
    serving.hosts.check()?;

    if serving.features.len() > MAX_FEATURE_LOOKUPS {
        let count = serving.features.len();
        return Err(format!(
            "variant {name} looks up {count} feature groups: expected at most {MAX_FEATURE_LOOKUPS}"
        ));
    }
    if !serving.features.is_empty() && serving.asynchronous.is_some() {
        return Err(
            "an asynchronous endpoint cannot look up features: choose one of the two".into()
        );
    }

    if let Some(capture) = &mut serving.capture {
        capture.folder = format!("{endpoint}/{name}");
        check_capture(capture)?;
    }
    Ok(())
}

fn check_capture(
    DataCaptureConfig { uri, percent, input, output, .. }: &DataCaptureConfig,
) -> Result<(), String> {
    if *percent > 100 {
        return Err(format!("cannot capture {percent} % of the requests: expected 0 to 100"));
    }
    if !(*input || *output) {
        return Err("capture includes neither requests nor responses: choose one or both".into());
    }

    match super::asynchronous::is_valid_folder_uri(uri) {
        true => Ok(()),
        false => Err(format!("cannot capture to `{uri:.200}`: expected s3://BUCKET/PREFIX")),
    }
}
