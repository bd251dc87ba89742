//! Explains what a host cannot run for lack of a capability.

use api::protocol::capabilities::{Capability, MissingCapability};

/// Returns a description and a remedy for each problem.
pub(super) fn describe_missing(
    missing: &[MissingCapability],
    are_roles_on: bool,
) -> Vec<(String, &str)> {
    let lacks_mounts = missing.iter().any(|it| it.capability == Capability::Mounts);
    // A host without mounts lacks the other namespaces for the same reason.
    let is_implied = |capability| {
        lacks_mounts
            && matches!(capability, Capability::UserNamespaces | Capability::NetworkNamespaces)
    };

    let mut problems = Vec::new();
    for MissingCapability { capability, error, remedy } in missing {
        if !is_implied(*capability) {
            let action = capability.action();
            let effect = effect(*capability, are_roles_on);
            problems.push((format!("it cannot {action} ({error}), so {effect}"), remedy.as_str()));
        }
    }
    problems
}

const fn effect(capability: Capability, are_roles_on: bool) -> &'static str {
    match capability {
        Capability::Mounts => {
            "it runs no images, builds, processing jobs or isolated networks; streamed channels are \
             downloaded, and a training job's /opt/ml is at another path"
        }
        Capability::Overlays => "it runs no images, and trials work in copies of their folder",
        Capability::UserNamespaces if are_roles_on => {
            "it runs no builds or isolated networks, copies the image for each process, and ignores \
             an image's USER"
        }
        Capability::UserNamespaces => "it ignores an image's USER",
        Capability::NetworkNamespaces => "it runs no isolated networks",
        Capability::Tun => "it runs no isolated networks of several processes",
        Capability::Fuse => "streamed channels are downloaded",
        Capability::Cgroups => "--cpus limits nothing, and --memory is only checked periodically",
        Capability::Unknown => "some work of that release may not run there",
    }
}
