//! Identifies which cluster wrote a file of captured endpoint requests.
//!
//! Endpoints with the same name in two clusters share a capture folder. As in SageMaker, each file
//! name ends in a UUID. Cohort uses version 8 UUIDs, whose content is application-defined (RFC
//! 9562). The UUID's first eight digits are those of the *cluster marker*, the ID of the cluster in
//! the store.

/// Embeds a cluster marker in a random UUID. `cluster_marker` may also be the marker's store key.
pub fn tag_uuid(uuid: &str, cluster_marker: &str) -> String {
    let cluster_marker = cluster_marker.rsplit('/').next().unwrap_or(cluster_marker);
    match (cluster_marker.get(..8), uuid.get(8..14), uuid.get(15..)) {
        (Some(tag), Some(before_version), Some(rest)) => format!("{tag}{before_version}8{rest}"),
        _ => uuid.to_owned(),
    }
}

/// Returns whether another cluster wrote this file. Files from users or earlier releases belong to
/// every cluster.
pub fn is_from_other_cluster(file: &str, cluster_marker: &str) -> bool {
    let Some(stem) = file.strip_suffix(".jsonl") else { return false };
    let groups: Vec<&str> = stem.rsplit('-').take(5).collect();
    // The groups are in reverse order.
    let is_uuid = groups.iter().map(|group| group.len()).eq([12, 4, 4, 4, 8]);

    match groups[..] {
        [_, _, version, _, tag] if is_uuid => {
            version.starts_with('8') && !cluster_marker.starts_with(tag)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_with_another_tag_belong_to_another_cluster() {
        let random_uuid = "01234567-89ab-4cde-af01-23456789abcd";
        let tagged_uuid = tag_uuid(random_uuid, "clusters/3fa9c1d2e5");
        assert_eq!(tagged_uuid, "3fa9c1d2-89ab-8cde-af01-23456789abcd");

        let file = |id: &str| format!("churn/AllTraffic/2026/01/31/12/59-58-123-{id}.jsonl");
        assert!(is_from_other_cluster(&file(&tagged_uuid), "77777777e5"));
        assert!(!is_from_other_cluster(&file(&tagged_uuid), "3fa9c1d2e5"));
        assert!(!is_from_other_cluster(&file(random_uuid), "77777777e5"));
        assert!(!is_from_other_cluster(&file("a-b-8-c-d"), "77777777e5"));
    }
}
