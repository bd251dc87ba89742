//! Asks the model about some records. Repeats what may pass, and finds the record that it refuses.

use std::ops::Range;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use api::lock;
use api::shown::clip;
use api::spec::transform::{Batch, Split};
use api::units::Span;
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode, header};
use learners::Remarks;
use serde_json::Value;

use super::input::Syntax;
use super::shape::{Answer, Group, has_lines, is_counted};
use crate::container::header_text;
use crate::proxy::Proxy;

/// SageMaker's defaults.
const TIMEOUT: Span = Span::seconds(600);
const RETRIES: u32 = 3;
/// The pause before the first repetition. It doubles.
const PAUSE: Duration = Duration::from_millis(200);
/// Largest answer.
const ANSWER_BYTES_MAX: usize = 1 << 30;

/// The way to a model.
pub(super) struct Asker {
    pub(super) proxy: Proxy,
    pub(super) batch: Batch,
    /// Whether the answers that join rows of CSV are asked for as CSV. Those in JSON would fill one cell.
    pub(super) joins_csv: bool,
    /// Whether the model's answers are objects with known members.
    pub(super) has_fields: bool,
    /// What the columns of an answer in CSV are, if they only have numbers in the header of a join.
    pub(super) legend: Option<String>,
    /// How the files and the requests were read.
    pub(super) remarks: Arc<Mutex<Remarks>>,
    /// The places of the records that the model has now.
    pub(super) open: Mutex<Vec<String>>,
    /// The first answer that does not fit its records, where that is no error.
    pub(super) warning: OnceLock<String>,
}

/// Why there is no answer.
struct Fault {
    text: String,
    /// Whether the same request may work later.
    may_pass: bool,
    /// Whether it can be the fault of one record.
    has_cause: bool,
}

impl Asker {
    /// What is written for some records.
    pub(super) async fn answer(&self, group: &Group) -> Result<Vec<u8>, String> {
        let (all, batch) = (0..group.records.len(), &self.batch);
        if all.is_empty() {
            return group.lines(batch, &(Syntax::Csv, Vec::new()), false);
        }
        let (place, mut retries) = (group.place(&all), 0);
        lock(&self.open).push(place.clone());
        let result = loop {
            match self.send(group, group.request(batch, all.clone())?).await {
                Err(fault) if fault.has_cause && group.is_blank() => break Err(fault),
                Err(fault) if fault.may_pass && retries < batch.retries.unwrap_or(RETRIES) => {
                    eprintln!("cluster: {place}: {}; trying again", fault.text);
                    tokio::time::sleep(PAUSE * (1 << retries)).await;
                    retries += 1;
                }
                result => break result,
            }
        };
        // A model that ends takes its answers with it, and these records may be the cause.
        if result.as_ref().err().is_none_or(|fault| fault.has_cause) {
            lock(&self.open).retain(|it| *it != place);
        }
        let is_alone = group.format.records == 1;
        let fault = match result {
            Ok(answer) if is_counted(batch, &group.format) => {
                match answer.split(all.len(), is_alone) {
                    Ok(answers) => {
                        if answers.0 == Syntax::Csv
                            && group.is_first
                            && group.format.names.is_some()
                            && let Some(legend) = &self.legend
                        {
                            eprintln!("cluster: {legend}");
                        }
                        let lines = group.lines(batch, &answers, self.has_fields)?;
                        let is_chosen = batch.joins || batch.is_verbatim || batch.accept.is_some();
                        if !is_chosen && lines.starts_with(b"{") && batch.output.ends_with(".csv") {
                            let note = "the output has JSON lines, although it is named .csv: `--accept text/csv` asks for CSV, and `--join` adds the predictions to the rows";
                            let notes = vec![note.to_owned()];
                            super::remark(&self.remarks, Remarks { notes, ..Remarks::default() });
                        }
                        return Ok(lines);
                    }
                    Err(text) => Fault { text, may_pass: false, has_cause: true },
                }
            }
            Ok(answer) if batch.adds_ids => {
                let answers = answer.records().map_err(|text| format!("{place}: {text}"))?;
                return group.lines(batch, &answers, false);
            }
            Ok(answer) => {
                if group.format.split == Split::Line
                    && has_lines(&answer)
                    && let Err(text) = answer.split(all.len(), is_alone)
                {
                    self.warning.get_or_init(|| format!("{place}: {text}"));
                }
                return Ok(group.whole(batch, answer));
            }
            // Leaving it out would move all later answers.
            Err(fault) if fault.has_cause && group.is_blank() => {
                let note = format!("{place} is empty, and gets an empty line: {}", fault.text);
                super::remark(&self.remarks, Remarks { notes: vec![note], ..Remarks::default() });
                return Ok(b"\n".into());
            }
            Err(fault) => fault,
        };
        let (range, text) = self.narrow(group, all, fault).await;
        let is_top = group.is_first
            && range == (0..1)
            && group.format.names.is_none()
            && group.format.clean.is_none();
        let hint = match group.format.syntax {
            _ if batch.is_verbatim => "",
            Syntax::Csv if is_top && batch.header.is_none() => {
                "; if these are the names of the columns, say `--header yes`"
            }
            _ if range.len() > 1 => "; `--records 1` sends each record alone",
            _ => "",
        };
        Err(format!("{}: {text}{hint}", group.place(&range)))
    }

    /// Halves the records as long as one half fails, too.
    async fn narrow(
        &self,
        group: &Group,
        mut range: Range<usize>,
        mut fault: Fault,
    ) -> (Range<usize>, String) {
        'halving: while fault.has_cause && range.len() > 1 {
            let middle = range.start.midpoint(range.end);
            for half in [range.start..middle, middle..range.end] {
                let Ok(body) = group.request(&self.batch, half.clone()) else { break };
                let found = match self.send(group, body).await {
                    Ok(answer) if is_counted(&self.batch, &group.format) => {
                        let text = answer.split(half.len(), false).err();
                        text.map(|text| Fault { text, may_pass: false, has_cause: true })
                    }
                    result => result.err(),
                };
                if let Some(found) = found.filter(|found| found.has_cause) {
                    (range, fault) = (half, found);
                    continue 'halving;
                }
            }
            break;
        }
        (range, fault.text)
    }

    async fn send(&self, group: &Group, body: Vec<u8>) -> Result<Answer, Fault> {
        let mut request = Request::post("/invocations");
        let csv = (self.joins_csv && group.format.syntax == Syntax::Csv).then_some("text/csv");
        let types = [
            (header::CONTENT_TYPE, group.format.content_type.as_deref()),
            (header::ACCEPT, self.batch.accept.as_deref().or(csv)),
        ];
        for (name, value) in types {
            request = match value {
                Some(value) => request.header(name, value),
                None => request,
            };
        }
        let asked = async {
            let request = request.body(Body::from(body)).map_err(|error| error.to_string())?;
            let (head, body) = self.proxy.send(request).await?.into_parts();
            let unread = |error| format!("it is incomplete, or has more than 1 GiB ({error})");
            let body = to_bytes(body, ANSWER_BYTES_MAX).await.map_err(unread)?;
            Ok::<_, String>((head, body))
        };
        let limit = self.batch.timeout.unwrap_or(TIMEOUT);
        let lost = |text| Fault { text, may_pass: true, has_cause: false };
        let (head, body) = match tokio::time::timeout(limit.0, asked).await {
            Ok(answer) => answer.map_err(|error| lost(format!("the answer is lost: {error}")))?,
            Err(_) => {
                let advice = "send fewer records at once, or raise the time-out";
                return Err(lost(format!("the model has not answered within {limit}: {advice}")));
            }
        };
        if head.status.is_success() {
            super::remark(&self.remarks, crate::remarks_of(&head.headers));
            let content_type = header_text(&head.headers, header::CONTENT_TYPE);
            return Ok(Answer { content_type, body: body.into() });
        }
        let is_busy = [StatusCode::TOO_MANY_REQUESTS, StatusCode::SERVICE_UNAVAILABLE];
        let is_busy = is_busy.contains(&head.status);
        let who = match header_text(&head.headers, gateway::CONTAINER_HEADER).as_str() {
            "" => "the model".to_owned(),
            name => format!("container `{name}`"),
        };
        Err(Fault {
            text: format!("{who} answered {}: {}", head.status.as_u16(), complaint(&body)),
            may_pass: is_busy || head.status.is_server_error(),
            has_cause: !is_busy,
        })
    }
}

/// The message in the body of an error. That of a traceback is at its end.
fn complaint(body: &[u8]) -> String {
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    let text = json["error"].as_str().map_or_else(|| String::from_utf8_lossy(body), Into::into);
    let lines: Vec<&str> = text.lines().collect();
    let frame = lines.iter().rposition(|line| line.starts_with("  File \"")).unwrap_or(0);
    let message = lines[frame..].iter().skip_while(|line| frame > 0 && line.starts_with(' '));
    clip(&message.flat_map(|line| line.split_whitespace()).collect::<Vec<_>>().join(" "), 500)
}
