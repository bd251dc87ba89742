//! Azure: scheduled events, 30 seconds in advance for a spot eviction and 5 to 15 minutes for
//! others.
//!
//! Each VM in an availability set or scale set receives the events for the whole set, so the worker
//! filters them by its VM's name. After leaving the cluster, the worker acknowledges the event,
//! which lets Azure start it immediately. Events that also affect another VM are not acknowledged.
//! See "Scheduled Events for Linux VMs" in the Azure documentation.

use std::time::{Duration, SystemTime};

use chrono::DateTime;
use hyper::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use super::metadata::{MetadataError, MetadataRequest, MetadataServer};
use super::{NoticePoller, PollTiming, ReclaimNotice, Urgency, format_time};

const DEFAULT_HOST: &str = "169.254.169.254";
const EVENTS_PATH: &str = "/metadata/scheduledevents?api-version=2020-07-01";
const NAME_PATH: &str = "/metadata/instance/compute/name?api-version=2021-02-01&format=text";
const HEADERS: [(&str, &str); 1] = [("Metadata", "true")];
/// The first request enables scheduled events, which "may take up to two minutes".
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(130);

/// The `azure` notice source.
pub(crate) struct AzurePoller {
    server: MetadataServer,
    timing: PollTiming,
    /// The name of this machine in events.
    vm_name: Option<String>,
    /// Whether scheduled events are enabled.
    events_enabled: bool,
}

impl AzurePoller {
    pub(crate) fn new(endpoint: &str, timing: PollTiming) -> Self {
        Self {
            server: MetadataServer::new(endpoint, DEFAULT_HOST),
            timing,
            vm_name: None,
            events_enabled: false,
        }
    }

    async fn get(&self, path: &str, time_limit: Duration) -> Result<String, MetadataError> {
        let response = self.server.send(MetadataRequest::get(path, &HEADERS, time_limit)).await?;
        Ok(response.error_for_status(path)?.body)
    }
}

impl NoticePoller for AzurePoller {
    fn name(&self) -> &'static str {
        "azure"
    }

    async fn poll(&mut self) -> Result<Option<ReclaimNotice>, MetadataError> {
        let name = match &self.vm_name {
            Some(name) => name.clone(),
            None => validate_vm_name(self.get(NAME_PATH, self.timing.response_timeout).await?)?,
        };
        self.vm_name = Some(name.clone());

        let time_limit =
            if self.events_enabled { self.timing.response_timeout } else { FIRST_RESPONSE_TIMEOUT };
        let events = self.get(EVENTS_PATH, time_limit).await?;
        self.events_enabled = true;
        parse_events(&events, &name)
    }
}

/// Rejects a malformed VM name, which would silently match no event.
fn validate_vm_name(text: String) -> Result<String, MetadataError> {
    let is_legal = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
    match !text.is_empty() && text.bytes().all(is_legal) {
        true => Ok(text),
        false => Err(MetadataError::unexpected(NAME_PATH, &text, "the name of this machine")),
    }
}

/// Tells Azure that an event can begin, because this worker has left.
pub(crate) async fn acknowledge(
    endpoint: &str,
    timing: PollTiming,
    event: &str,
) -> Result<(), MetadataError> {
    let request = MetadataRequest {
        method: Method::POST,
        path: EVENTS_PATH,
        headers: &HEADERS,
        body: json!({ "StartRequests": [{ "EventId": event }] }).to_string(),
        time_limit: timing.response_timeout,
    };
    let response = MetadataServer::new(endpoint, DEFAULT_HOST).send(request).await?;
    response.error_for_status(EVENTS_PATH).map(drop)
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct EventsResponse {
    events: Vec<Value>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ScheduledEvent {
    event_id: String,
    event_type: String,
    event_status: String,
    #[serde(default)]
    resources: Vec<String>,
    /// Empty once the event has started.
    #[serde(default)]
    not_before: String,
}

/// Returns the most urgent event that affects the VM `name`.
fn parse_events(body: &str, name: &str) -> Result<Option<ReclaimNotice>, MetadataError> {
    let expected = r#"{"Events": [{"EventId", "EventType", "EventStatus", "NotBefore", …}]}"#;
    let parse_error = || MetadataError::unexpected(EVENTS_PATH, body, expected);
    let document: EventsResponse = serde_json::from_str(body).map_err(|_| parse_error())?;

    // Filter before parsing, so that a malformed event for another VM does no harm.
    let affects_this_vm = |event: &Value| {
        let resources = event["Resources"].as_array();
        resources.is_some_and(|names| names.iter().any(|resource| resource == name))
    };
    let vm_events = document.events.into_iter().filter(affects_this_vm);
    let vm_events: Vec<ScheduledEvent> = vm_events
        .map(|event| serde_json::from_value(event).map_err(|_| parse_error()))
        .collect::<Result<_, _>>()?;

    let is_active =
        |event: &&ScheduledEvent| matches!(&*event.event_status, "Scheduled" | "Started");
    let notices: Option<Vec<ReclaimNotice>> =
        vm_events.iter().filter(is_active).map(ScheduledEvent::to_notice).collect();
    Ok(super::most_urgent(notices.ok_or_else(parse_error)?))
}

impl ScheduledEvent {
    /// Returns `None` if the event's time cannot be parsed.
    fn to_notice(&self) -> Option<ReclaimNotice> {
        let start_time: Option<SystemTime> = match self.not_before.as_str() {
            "" => None,
            text => Some(DateTime::parse_from_rfc2822(text).ok()?.into()),
        };
        let (action, urgency) = match self.event_type.as_str() {
            "Preempt" => ("evicts it".to_owned(), Urgency::Leave),
            "Terminate" => ("deletes it".to_owned(), Urgency::Leave),
            "Reboot" => ("reboots it".to_owned(), Urgency::Leave),
            "Redeploy" => ("moves it to another host".to_owned(), Urgency::Leave),
            // Ranks usually survive a pause of some seconds. Otherwise they are restarted as after
            // any failure.
            "Freeze" => ("pauses it for a few seconds".to_owned(), Urgency::Avoid),
            other => (format!("has announced `{other}`"), Urgency::Avoid),
        };

        let time_suffix = start_time.map_or_else(
            || " now".to_owned(),
            |start_time| format!(" at {}", format_time(start_time)),
        );
        let can_acknowledge = self.resources.len() == 1 && urgency == Urgency::Leave;
        Some(ReclaimNotice {
            cause: format!("Azure {action}{time_suffix}"),
            deadline: start_time,
            urgency,
            azure_event_id: can_acknowledge.then(|| self.event_id.clone()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::fake::azure_event as event;
    use super::*;

    fn parse_for_vm_1(events: &[String]) -> Result<Option<ReclaimNotice>, MetadataError> {
        let events = events.join(",");
        parse_events(&format!(r#"{{"DocumentIncarnation": 1, "Events": [{events}]}}"#), "vm_1")
    }

    const NOT_BEFORE: &str = "Mon, 19 Sep 2016 18:29:47 GMT";

    #[test]
    fn picks_most_urgent_event_for_this_vm() {
        assert_eq!(parse_for_vm_1(&[]).expect("read"), None);
        assert_eq!(
            parse_for_vm_1(&[event("a", "Preempt", r#"["vm_2"]"#, NOT_BEFORE)]).expect("read"),
            None
        );

        // Another VM's event may be malformed.
        let malformed = r#"{"EventId": 7, "Resources": ["vm_2"]}"#.to_owned();
        let parsed = parse_for_vm_1(&[malformed, event("e", "Reboot", r#"["vm_1"]"#, NOT_BEFORE)])
            .expect("read");
        assert_eq!(parsed.and_then(|notice| notice.azure_event_id).as_deref(), Some("e"));

        let freeze = event("b", "Freeze", r#"["vm_1"]"#, NOT_BEFORE);
        let parsed =
            parse_for_vm_1(std::slice::from_ref(&freeze)).expect("read").expect("a notice");
        assert_eq!(parsed.cause, "Azure pauses it for a few seconds at 18:29:47Z");
        assert_eq!((parsed.urgency, parsed.azure_event_id), (Urgency::Avoid, None));

        let later = event("c", "Reboot", r#"["vm_1"]"#, "Mon, 19 Sep 2016 19:00:00 GMT");
        let preempt = event("d", "Preempt", r#"["vm_1"]"#, NOT_BEFORE);
        let parsed = parse_for_vm_1(&[freeze, later, preempt]).expect("read").expect("a notice");
        assert_eq!(parsed.cause, "Azure evicts it at 18:29:47Z");
        assert_eq!(parsed.azure_event_id.as_deref(), Some("d"));
    }

    #[test]
    fn shared_event_is_not_acknowledged() {
        let shared_event = event("a", "Redeploy", r#"["vm_1", "vm_2"]"#, "");
        let parsed = parse_for_vm_1(&[shared_event]).expect("read").expect("a notice");
        assert_eq!(parsed.cause, "Azure moves it to another host now");
        assert_eq!((parsed.deadline, parsed.azure_event_id), (None, None));
    }

    #[test]
    fn malformed_response_is_an_error() {
        for body in ["", "<html>", "{}", r#"{"Events": 1}"#] {
            let error = parse_events(body, "vm_1").expect_err("garbage").to_string();
            assert!(error.contains("expected {\"Events\""), "{error}");
        }
        parse_for_vm_1(&[event("a", "Reboot", r#"["vm_1"]"#, "soon")]).expect_err("no time");
        parse_for_vm_1(&[r#"{"EventId": 7, "Resources": ["vm_1"]}"#.to_owned()])
            .expect_err("no event");
    }
}
