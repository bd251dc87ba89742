//! Amazon EC2: spot interruptions, up to two minutes in advance, and rebalance recommendations.
//!
//! Instance metadata version 2 requires a token, and returns 404 while there is no notice. See
//! "Spot Instance interruption notices" and "EC2 instance rebalance recommendations" in the EC2
//! user guide.

use chrono::DateTime;
use hyper::Method;
use serde::Deserialize;

use super::metadata::{MetadataError, MetadataRequest, MetadataResponse, MetadataServer};
use super::{NoticePoller, PollTiming, ReclaimNotice, Urgency, format_time};

const DEFAULT_HOST: &str = "169.254.169.254";
const TOKEN_PATH: &str = "/latest/api/token";
const ACTION_PATH: &str = "/latest/meta-data/spot/instance-action";
const REBALANCE_PATH: &str = "/latest/meta-data/events/recommendations/rebalance";
/// The longest lifetime that AWS allows. An expired token gets a 401 and is replaced.
const TOKEN_TTL_SECONDS: &str = "21600";
const TOKEN_HEADER: &str = "x-aws-ec2-metadata-token";

/// The `aws` notice source.
pub(crate) struct AwsPoller {
    server: MetadataServer,
    timing: PollTiming,
    act_on_rebalance: bool,
    token: Option<String>,
}

impl AwsPoller {
    pub(crate) fn new(endpoint: &str, timing: PollTiming, act_on_rebalance: bool) -> Self {
        Self {
            server: MetadataServer::new(endpoint, DEFAULT_HOST),
            timing,
            act_on_rebalance,
            token: None,
        }
    }

    /// Fetches a metadata item. Returns `None` if it does not exist.
    async fn fetch_item(&mut self, path: &'static str) -> Result<Option<String>, MetadataError> {
        let mut response = self.get_with_token(path).await?;
        if response.status == 401 {
            self.token = None;
            response = self.get_with_token(path).await?;
        }

        match response.status {
            404 => Ok(None),
            _ => Ok(Some(response.error_for_status(path)?.body)),
        }
    }

    async fn get_with_token(&mut self, path: &str) -> Result<MetadataResponse, MetadataError> {
        let token = match self.token.take() {
            Some(token) => token,
            None => self.fetch_token().await?,
        };

        let headers = [(TOKEN_HEADER, token.as_str())];
        let response = self
            .server
            .send(MetadataRequest::get(path, &headers, self.timing.response_timeout))
            .await;
        self.token = Some(token);
        response
    }

    async fn fetch_token(&self) -> Result<String, MetadataError> {
        let response = self.server.send(MetadataRequest {
            method: Method::PUT,
            path: TOKEN_PATH,
            headers: &[("x-aws-ec2-metadata-token-ttl-seconds", TOKEN_TTL_SECONDS)],
            body: String::new(),
            time_limit: self.timing.response_timeout,
        });

        let token = response.await?.error_for_status(TOKEN_PATH)?.body;
        match !token.is_empty() && token.bytes().all(|b| b.is_ascii_graphic()) {
            true => Ok(token),
            false => Err(MetadataError::unexpected(TOKEN_PATH, &token, "a token")),
        }
    }
}

impl NoticePoller for AwsPoller {
    fn name(&self) -> &'static str {
        "aws"
    }

    async fn poll(&mut self) -> Result<Option<ReclaimNotice>, MetadataError> {
        if let Some(body) = self.fetch_item(ACTION_PATH).await? {
            return parse_interruption(&body).map(Some);
        }
        let recommendation = self.fetch_item(REBALANCE_PATH).await?;
        let urgency = if self.act_on_rebalance { Urgency::Leave } else { Urgency::Avoid };
        recommendation.map(|body| parse_rebalance(&body, urgency)).transpose()
    }
}

#[derive(Deserialize)]
struct InstanceAction {
    action: String,
    time: String,
}

/// Parses `{"action": "terminate", "time": "2017-09-18T08:22:00Z"}`.
fn parse_interruption(body: &str) -> Result<ReclaimNotice, MetadataError> {
    let parse_error = || {
        let expected = r#"{"action": "terminate", "time": "2017-09-18T08:22:00Z"}"#;
        MetadataError::unexpected(ACTION_PATH, body, expected)
    };
    let parsed: InstanceAction = serde_json::from_str(body).map_err(|_| parse_error())?;
    let time = DateTime::parse_from_rfc3339(&parsed.time).map_err(|_| parse_error())?.into();

    let verb = match parsed.action.as_str() {
        "stop" => "stops",
        "hibernate" => "hibernates",
        _ => "reclaims",
    };
    let cause = format!("AWS {verb} it at {}", format_time(time));
    Ok(ReclaimNotice { cause, deadline: Some(time), urgency: Urgency::Leave, azure_event_id: None })
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Rebalance {
    notice_time: String,
}

/// Parses `{"noticeTime": "2020-10-27T08:22:00Z"}`. The time is when the recommendation was made,
/// not a deadline.
fn parse_rebalance(body: &str, urgency: Urgency) -> Result<ReclaimNotice, MetadataError> {
    let parse_error = || {
        let expected = r#"{"noticeTime": "2020-10-27T08:22:00Z"}"#;
        MetadataError::unexpected(REBALANCE_PATH, body, expected)
    };
    let parsed: Rebalance = serde_json::from_str(body).map_err(|_| parse_error())?;
    let time = DateTime::parse_from_rfc3339(&parsed.notice_time).map_err(|_| parse_error())?.into();

    let cause = format!("AWS has been recommending since {} to rebalance", format_time(time));
    Ok(ReclaimNotice { cause, deadline: None, urgency, azure_event_id: None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interruption_has_action_and_deadline() {
        for (action, expected) in [
            ("terminate", "AWS reclaims it at 08:22:00Z"),
            ("stop", "AWS stops it at 08:22:00Z"),
            ("hibernate", "AWS hibernates it at 08:22:00Z"),
        ] {
            let body = format!(r#"{{"action": "{action}", "time": "2017-09-18T08:22:00Z"}}"#);
            let notice = parse_interruption(&body).expect("a notice");
            assert_eq!(notice.cause, expected);
            let time = notice.deadline.expect("a time").duration_since(std::time::UNIX_EPOCH);
            assert_eq!(time.expect("after 1970").as_secs(), 1_505_722_920);
        }

        for invalid_body in
            ["", "[]", r#"{"action": "stop"}"#, r#"{"action":"stop","time":"soon"}"#]
        {
            let error = parse_interruption(invalid_body).expect_err("garbage").to_string();
            assert!(error.contains("expected {\"action\""), "{error}");
        }
    }

    #[test]
    fn a_recommendation_has_no_deadline() {
        let body = r#"{"noticeTime": "2020-10-27T08:22:00Z"}"#;
        let notice = parse_rebalance(body, Urgency::Avoid).expect("a notice");
        assert_eq!(notice.cause, "AWS has been recommending since 08:22:00Z to rebalance");
        assert_eq!((notice.deadline, notice.urgency), (None, Urgency::Avoid));
        parse_rebalance("{}", Urgency::Avoid).expect_err("garbage");
    }
}
