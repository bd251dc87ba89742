//! The API in front of a coordinator without workers.

use std::net::TcpListener;
use std::sync::Arc;

use api::config::{ClusterConfig, Member, StoreSection};
use api::{NodeId, Secret};
use coordinator::{Coordinator, CoordinatorHandle, CoordinatorOptions};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::task::JoinSet;

use crate::buckets::Buckets;
use crate::context::{Api, ApiOptions, Asks, Call, Caller};
use crate::operations;

struct Cluster {
    folder: TempDir,
    config: ClusterConfig,
    _coordinator: CoordinatorHandle,
}

impl Cluster {
    /// A cluster whose only coordinator has number 1.
    async fn start() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound").into();
        let mut config = ClusterConfig::default();
        config.cluster.dir = folder.path().to_owned();
        config.coordinator.members = vec![Member { node: NodeId(1), address }];
        let mut coordinator = Coordinator::start(CoordinatorOptions {
            config: config.clone(),
            keys: store::SigningKeys::of_token(Secret::new("token")),
            validate: Arc::new(|_| Ok(())),
            listener: Some(listener),
            is_active: false,
            fronts: Default::default(),
            handlers: Default::default(),
        })
        .expect("starts");
        coordinator.ready().await.expect("ready");
        Self { folder, config, _coordinator: coordinator }
    }

    fn api(&self) -> Api {
        let options = ApiOptions {
            coordinators: self.config.coordinator.addresses(),
            tls: self.config.tls.clone(),
            keys: store::SigningKeys::of_token(Secret::new("token")),
            store: StoreSection { uri: self.config.store_uri(), ..StoreSection::default() },
            buckets: Buckets::Folder(self.folder.path().join("buckets")),
            staging: self.folder.path().join("published"),
            instance_types: self.config.instance_types.clone(),
            catalogue: Default::default(),
            algorithms: [].into(),
            convert: |_, _| Ok(()),
            convert_text: |_| Box::pin(async { Ok(()) }),
        };
        Api::new(options).expect("folders")
    }
}

async fn ask(api: &Api, operation: &str, request: Value) -> Value {
    let [user, region, url] = ["ann", "us-east-1", ""].map(str::to_owned);
    let caller = Caller { user, region, url, asks: Asks::Once };
    operations::answer(Call::new(api, &caller, operation, &request)).await.expect("accepted")
}

async fn create(api: &Api, name: &str) -> Value {
    let model = json!({ "ModelName": name, "PrimaryContainer": { "Image": "x" } });
    ask(api, "CreateModel", model).await["ModelArn"].clone()
}

#[tokio::test]
async fn no_tag_is_lost_if_many_are_added_at_once() {
    let cluster = Cluster::start().await;
    let arn = create(&cluster.api(), "mine").await;
    let mut adding = JoinSet::new();
    for number in 0..20 {
        let tags = json!([{ "Key": number.to_string(), "Value": "" }]);
        let (api, request) = (cluster.api(), json!({ "ResourceArn": arn, "Tags": tags }));
        adding.spawn(async move { ask(&api, "AddTags", request).await });
    }
    adding.join_all().await;
    let tags = ask(&cluster.api(), "ListTags", json!({ "ResourceArn": arn })).await;
    assert_eq!(tags["Tags"].as_array().map(Vec::len), Some(20));
}

#[tokio::test]
async fn the_newest_is_listed_first_and_nothing_is_skipped_if_each_page_is_deleted() {
    let cluster = Cluster::start().await;
    let api = cluster.api();
    for name in ["a", "B", "c"] {
        create(&api, name).await;
    }
    let mut request = json!({ "MaxResults": 1 });
    for name in ["c", "B", "a"] {
        let page = ask(&api, "ListModels", request.clone()).await;
        assert_eq!(page["Models"][0]["ModelName"], name, "{page}");
        request["NextToken"] = page["NextToken"].clone();
        ask(&api, "DeleteModel", json!({ "ModelName": name })).await;
    }
    assert!(request["NextToken"].is_null());
}
