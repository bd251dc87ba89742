//! Implements enough of SNS for clients to create the topics that they pass to SageMaker. A topic
//! is only a name. A cluster trigger that listens to the topic acts as a subscription.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use coordinator_core::kinds::trigger::check_topic;

use crate::context::{AWS_ACCOUNT_ID, ApiCaller};

pub(crate) fn topic_arn(caller: &ApiCaller, topic: &str) -> String {
    format!("arn:aws:sns:{}:{AWS_ACCOUNT_ID}:{topic}", caller.region)
}

pub(crate) fn handle_request(caller: &ApiCaller, body: &[u8]) -> Response {
    let field =
        |name: &str| form_urlencoded::parse(body).find(|it| it.0 == name).unwrap_or_default().1;
    let action = field("Action");
    let name = field("Name");

    let result = match &*action {
        "CreateTopic" => check_topic(&name)
            .map_err(|message| ("InvalidParameter", message.to_string()))
            .map(|()| {
                format!(
                    "<CreateTopicResult><TopicArn>{}</TopicArn></CreateTopicResult>",
                    escape_xml(&topic_arn(caller, &name))
                )
            }),
        "DeleteTopic" => Ok(String::new()),
        other => Err((
            "InvalidAction",
            format!(
                "the operation `{other:.80}` is not available here: subscribe to a topic with `cluster trigger create \
                 NAME --topic TOPIC --webhook URL --secret KEY`"
            ),
        )),
    };

    let xml = match result {
        Ok(result) => format!("<{action}Response>{result}</{action}Response>"),
        Err((code, message)) => return xml_error(code, &message),
    };
    ([(header::CONTENT_TYPE, "text/xml")], xml).into_response()
}

/// Builds an XML error response, because SNS, STS and IAM clients cannot parse JSON errors.
pub(crate) fn xml_error(code: &str, message: &str) -> Response {
    let error =
        format!("<Type>Sender</Type><Code>{code}</Code><Message>{}</Message>", escape_xml(message));
    let xml = format!("<ErrorResponse><Error>{error}</Error></ErrorResponse>");
    (StatusCode::BAD_REQUEST, [(header::CONTENT_TYPE, "text/xml")], xml).into_response()
}

fn escape_xml(text: &str) -> String {
    // XML cannot represent most control characters.
    quick_xml::escape::partial_escape(text.replace(char::is_control, " ")).into_owned()
}
