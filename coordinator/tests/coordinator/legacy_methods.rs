//! Tests the legacy gRPC methods that release ffd6ef9 used before `Execute` replaced them.

use api::pb;
use serde_json::{Value, json};
use tonic::Code;

use crate::support::{CoordinatorGroup, FakeWorker, connect_raw, hello, job_spec, with_token};

fn parse(json: &[u8]) -> Value {
    serde_json::from_slice(json).expect("JSON")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn legacy_methods_manage_jobs_and_workers() {
    let mut group = CoordinatorGroup::start(1).await;
    let mut rpc = connect_raw(group.address(1)).await;
    let kind = || "job".to_owned();
    let name = || "old".to_owned();

    let mut job = json!(job_spec("old", 2));
    job["parallel"]["reduction"] = "fast".into();
    let submit = pb::SubmitRequest { request_id: "1".into(), spec_json: job.to_string().into() };
    assert_eq!(
        rpc.submit(submit.clone()).await.expect_err("no token").code(),
        Code::Unauthenticated
    );

    let record = rpc.submit(with_token(submit)).await.expect("submitted").into_inner();
    assert_eq!((&*record.kind, &*record.id), ("job", "old"));
    let list =
        rpc.list(with_token(pb::ListRequest { kind: kind(), id_prefix: String::new() })).await;
    assert_eq!(list.expect("listed").into_inner().records.len(), 1);

    let stop = pb::StopRequest { request_id: "2".into(), kind: kind(), name: name() };
    rpc.stop(with_token(stop)).await.expect("stopped");
    let get_response =
        rpc.get(with_token(pb::GetRequest { kind: kind(), id: name() })).await.expect("found");
    assert_eq!(parse(&get_response.get_ref().json)["status"]["phase"], "stopped");

    let resume_response =
        rpc.resume(with_token(pb::ResumeRequest { request_id: "3".into(), name: name() })).await;
    assert_eq!(
        parse(&resume_response.expect("resumed").get_ref().json)["status"]["phase"],
        "queued"
    );

    let flight = pb::FlightRequest { job: "other".into(), ..Default::default() };
    assert_eq!(rpc.flight(with_token(flight)).await.expect_err("no job").code(), Code::NotFound);
    let endpoint = json!({ "name": "e", "model": "none", "listen": "127.0.0.1:0" });
    let deploy =
        pb::DeployRequest { request_id: "4".into(), spec_json: endpoint.to_string().into() };
    assert_eq!(rpc.deploy(with_token(deploy)).await.expect_err("no model").code(), Code::NotFound);

    let _worker =
        FakeWorker::attach(group.address(1), hello("w1", 1, Vec::new())).await.expect("attached");
    let workers = rpc.workers(with_token(pb::WorkersRequest {})).await.expect("listed");
    assert_eq!(parse(&workers.get_ref().workers_json[0])["name"], "w1");

    let drain_response = rpc
        .drain(with_token(pb::DrainRequest { worker: "w1".into(), deadline_ms: Some(1000) }))
        .await;
    assert_eq!(parse(&drain_response.expect("drained").get_ref().worker_json)["state"], "drained");
    let undrain_response =
        rpc.undrain(with_token(pb::UndrainRequest { worker: "w1".into() })).await;
    assert_eq!(parse(&undrain_response.expect("undrained").get_ref().worker_json)["name"], "w1");
    group.stop_all().await;
}
