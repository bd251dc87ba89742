//! Tests the SageMaker API against a coordinator with no workers.

use std::net::TcpListener;
use std::sync::Arc;

use api::config::{ClusterConfig, CoordinatorMember, StoreSection};
use api::{NodeId, Secret};
use coordinator::{Coordinator, CoordinatorHandle, CoordinatorOptions};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::task::JoinSet;

use crate::buckets::BucketBackend;
use crate::context::{ApiCaller, ApiContext, ApiOptions, OperationCall, PollingStyle};
use crate::operations;

struct TestCluster {
    folder: TempDir,
    config: ClusterConfig,
    _coordinator: CoordinatorHandle,
}

impl TestCluster {
    /// Starts a cluster with a single coordinator.
    async fn start() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound").into();
        let mut config = ClusterConfig::default();
        config.cluster.dir = folder.path().to_owned();
        config.coordinator.members = vec![CoordinatorMember { node: NodeId(1), address }];

        let mut coordinator = Coordinator::start(CoordinatorOptions {
            config: config.clone(),
            keys: store::SigningKeys::from_token(Secret::new("token")),
            validate_job: Arc::new(|_| Ok(())),
            listener: Some(listener),
            is_active: false,
            frontends: Default::default(),
            handlers: Default::default(),
        })
        .expect("starts");
        coordinator.wait_until_ready().await.expect("ready");
        Self { folder, config, _coordinator: coordinator }
    }

    fn api(&self) -> ApiContext {
        let options = ApiOptions {
            coordinators: self.config.coordinator.addresses(),
            tls: self.config.tls.clone(),
            keys: store::SigningKeys::from_token(Secret::new("token")),
            store: StoreSection { uri: self.config.store_uri(), ..StoreSection::default() },
            buckets: BucketBackend::Folder(self.folder.path().join("buckets")),
            staging_dir: self.folder.path().join("published"),
            instance_types: self.config.instance_types.clone(),
            refuse_ignored_protections: false,
            catalogue: Default::default(),
            algorithms: [].into(),
            choose_gpu_settings: |_, _| None,
            convert_model: |_, _| Ok(()),
            convert_language_model: |_| Box::pin(async { Ok(()) }),
        };
        ApiContext::new(options).expect("folders")
    }
}

async fn call_operation(api: &ApiContext, operation: &str, request: Value) -> Value {
    let [user, region, url] = ["ann", "us-east-1", ""].map(str::to_owned);
    let caller = ApiCaller { user, region, url, polling: PollingStyle::Once };
    operations::handle_operation(OperationCall::new(api, &caller, operation, &request))
        .await
        .expect("accepted")
}

async fn create_model(api: &ApiContext, name: &str) -> Value {
    let model = json!({ "ModelName": name, "PrimaryContainer": { "Image": "x" } });
    call_operation(api, "CreateModel", model).await["ModelArn"].clone()
}

#[tokio::test]
async fn concurrent_tag_additions_are_not_lost() {
    let cluster = TestCluster::start().await;
    let arn = create_model(&cluster.api(), "mine").await;

    let mut tasks = JoinSet::new();
    for number in 0..20 {
        let tags = json!([{ "Key": number.to_string(), "Value": "" }]);
        let api = cluster.api();
        let request = json!({ "ResourceArn": arn, "Tags": tags });
        tasks.spawn(async move { call_operation(&api, "AddTags", request).await });
    }
    tasks.join_all().await;

    let tags = call_operation(&cluster.api(), "ListTags", json!({ "ResourceArn": arn })).await;
    assert_eq!(tags["Tags"].as_array().map(Vec::len), Some(20));
}

#[tokio::test]
async fn lists_newest_first_and_skips_nothing_when_pages_are_deleted() {
    let cluster = TestCluster::start().await;
    let api = cluster.api();
    for name in ["a", "B", "c"] {
        create_model(&api, name).await;
    }

    let mut request = json!({ "MaxResults": 1 });
    for name in ["c", "B", "a"] {
        let page = call_operation(&api, "ListModels", request.clone()).await;
        assert_eq!(page["Models"][0]["ModelName"], name, "{page}");
        request["NextToken"] = page["NextToken"].clone();
        call_operation(&api, "DeleteModel", json!({ "ModelName": name })).await;
    }
    assert!(request["NextToken"].is_null());
}
