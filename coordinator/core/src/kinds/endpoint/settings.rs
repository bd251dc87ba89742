//! Validates the serving settings of an endpoint variant.

use api::spec::serving::Capture;

use super::record::VariantSpec;

/// Upper limit for both threads per replica and requests per batch.
const COUNT_MAX: u32 = 4_096;
/// Maximum number of feature groups looked up for one request.
const LOOKUPS_MAX: usize = 20;

/// Validates a variant's serving settings and derives its capture folder from the endpoint and
/// variant names.
pub(super) fn admit(endpoint: &str, variant: &mut VariantSpec) -> Result<(), String> {
    let (name, serving) = (&variant.name, &mut variant.serving);
    for (what, count) in [("threads", serving.threads), ("requests in a batch", serving.batch_max)]
    {
        if let Some(count) = count.filter(|count| !(1..=COUNT_MAX).contains(count)) {
            return Err(format!("variant {name} has {count} {what}: expected 1 to {COUNT_MAX}"));
        }
    }

    super::asynchronous::check(serving)?;
    serving.hosts.check()?;

    if serving.features.len() > LOOKUPS_MAX {
        let count = serving.features.len();
        return Err(format!(
            "variant {name} looks up {count} groups: expected at most {LOOKUPS_MAX}"
        ));
    }
    if !serving.features.is_empty() && serving.asynchronous.is_some() {
        return Err(
            "an asynchronous endpoint cannot look features up: choose one of the two".into()
        );
    }

    if let Some(capture) = &mut serving.capture {
        capture.folder = format!("{endpoint}/{name}");
        check_capture(capture)?;
    }
    Ok(())
}

fn check_capture(Capture { uri, percent, input, output, .. }: &Capture) -> Result<(), String> {
    if *percent > 100 {
        return Err(format!("cannot capture {percent} % of the requests: expected 0 to 100"));
    }
    if !(*input || *output) {
        return Err(
            "capture keeps neither requests nor answers: choose one of them, or both".into()
        );
    }

    match super::asynchronous::is_folder(uri) {
        true => Ok(()),
        false => Err(format!("cannot capture to `{uri:.200}`: expected s3://BUCKET/PREFIX")),
    }
}
