//! Tells which cluster has written a file of captured requests.
//!
//! Endpoints of the same name in two clusters share their folder. A file's name ends with a UUID, as in SageMaker. Ours has
//! version 8, whose content is free (RFC 9562), and its first group is the beginning of the cluster's mark.

/// Puts a cluster's mark, or the key of its mark, into a random UUID.
pub fn marked_uuid(uuid: &str, mark: &str) -> String {
    let mark = mark.rsplit('/').next().unwrap_or(mark);
    match (mark.get(..8), uuid.get(8..14), uuid.get(15..)) {
        (Some(tag), Some(before_version), Some(rest)) => format!("{tag}{before_version}8{rest}"),
        _ => uuid.to_owned(),
    }
}

/// Whether another cluster has written this file. Files of users and of earlier releases belong to every cluster.
pub fn is_foreign(file: &str, own_mark: &str) -> bool {
    let Some(stem) = file.strip_suffix(".jsonl") else { return false };
    let groups: Vec<&str> = stem.rsplit('-').take(5).collect();
    let is_uuid = groups.iter().map(|group| group.len()).eq([12, 4, 4, 4, 8]);

    match groups[..] {
        [_, _, version, _, tag] if is_uuid => {
            version.starts_with('8') && !own_mark.starts_with(tag)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_with_another_mark_is_foreign() {
        let random = "01234567-89ab-4cde-af01-23456789abcd";
        let marked = marked_uuid(random, "clusters/3fa9c1d2e5");
        assert_eq!(marked, "3fa9c1d2-89ab-8cde-af01-23456789abcd");

        let file = |id: &str| format!("churn/AllTraffic/2026/01/31/12/59-58-123-{id}.jsonl");
        assert!(is_foreign(&file(&marked), "77777777e5"));
        assert!(!is_foreign(&file(&marked), "3fa9c1d2e5"));
        assert!(!is_foreign(&file(random), "77777777e5"));
        assert!(!is_foreign(&file("a-b-8-c-d"), "77777777e5"));
    }
}
