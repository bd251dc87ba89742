//! SNS, as far as programs create the topics that they name to SageMaker. A topic is only a name here, and a trigger that
//! listens to it is a subscription.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use coordinator_core::kinds::trigger::check_topic;

use crate::context::{ACCOUNT, Caller};

pub(crate) fn arn(caller: &Caller, topic: &str) -> String {
    format!("arn:aws:sns:{}:{ACCOUNT}:{topic}", caller.region)
}

pub(crate) fn answer(caller: &Caller, body: &[u8]) -> Response {
    let field =
        |name: &str| form_urlencoded::parse(body).find(|it| it.0 == name).unwrap_or_default().1;
    let (action, name) = (field("Action"), field("Name"));
    let result = match &*action {
        "CreateTopic" => {
            check_topic(&name).map_err(|why| ("InvalidParameter", why.to_string())).map(|()| {
                format!(
                    "<CreateTopicResult><TopicArn>{}</TopicArn></CreateTopicResult>",
                    escaped(&arn(caller, &name))
                )
            })
        }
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
        Err((code, why)) => return refusal(code, &why),
    };
    ([(header::CONTENT_TYPE, "text/xml")], xml).into_response()
}

/// The clients of SNS, STS and IAM cannot read an error in JSON.
pub(crate) fn refusal(code: &str, why: &str) -> Response {
    let error =
        format!("<Type>Sender</Type><Code>{code}</Code><Message>{}</Message>", escaped(why));
    let xml = format!("<ErrorResponse><Error>{error}</Error></ErrorResponse>");
    (StatusCode::BAD_REQUEST, [(header::CONTENT_TYPE, "text/xml")], xml).into_response()
}

fn escaped(text: &str) -> String {
    text.replace(char::is_control, " ")
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}
