//! Keeps a command's processes from exchanging unencrypted data in a cluster that encrypts.
//!
//! PyTorch, `cohort-burn`, Ray, XGBoost and MPI open their own connections, without TLS. Like NCCL
//! in a built-in job, they need `worker.plaintext_data`.

use api::protocol::data_plane::DataPlane;
use api::spec::command::CommandSpec;
use api::spec::data_engine::DataEngine;

/// The error of a command for which [`needs_plaintext_data`] holds.
pub(super) const PLAINTEXT_ERROR: &str = "the processes of this command would exchange unencrypted \
    data over the network: set worker.plaintext_data = true in cluster.toml if you trust the \
    network, or use one rank";

/// Returns whether the command cannot run on this worker without `worker.plaintext_data`.
pub(super) fn needs_plaintext_data(spec: &CommandSpec, data_plane: &DataPlane) -> bool {
    // Spark encrypts its own traffic, and the processes of a transform have none.
    let is_exempt = spec.engine == Some(DataEngine::Spark) || spec.transform.is_some();
    let must_encrypt = data_plane.tls.is_some() && !data_plane.address.is_loopback();
    must_encrypt && spec.ranks.max() > 1 && !is_exempt
}

#[cfg(test)]
mod tests {
    use api::config::TlsSection;

    use super::*;

    #[test]
    fn several_processes_on_a_network_need_plaintext_data() {
        for (address, encrypts, ranks, engine, is_needed) in [
            ("10.0.0.1", true, 2, None, true),
            ("10.0.0.1", true, 2, Some(DataEngine::Ray), true),
            ("10.0.0.1", true, 2, Some(DataEngine::Spark), false),
            ("10.0.0.1", true, 1, None, false),
            ("10.0.0.1", false, 2, None, false),
            ("127.0.0.1", true, 2, None, false),
        ] {
            let mut spec = CommandSpec::new("a".parse().expect("a name"), vec!["true".into()]);
            spec.ranks = serde_json::from_value(serde_json::json!(ranks)).expect("a rank count");
            spec.engine = engine;
            let data_plane = DataPlane {
                address: address.parse().expect("an address"),
                streams: 1,
                shared_memory: false,
                tls: encrypts.then(TlsSection::default),
            };
            assert_eq!(
                needs_plaintext_data(&spec, &data_plane),
                is_needed,
                "{address} {encrypts} {ranks} {engine:?}"
            );
        }
    }
}
