//! Makes another key the current one of a store, while the cluster runs.

use bytes::Bytes;
use serde::Serialize;

use super::keyring::{FORMER_MAX, MARK, Mark};
use super::sealing::{MasterKey, id_text};
use crate::error::StoreError;
use crate::store::{Store, with_retries};

/// The ids of the keys before and after a renewal.
#[derive(Clone, Debug, Serialize)]
pub struct Renewal {
    /// What was written before stays encrypted under this key.
    pub former_key_id: String,
    /// What is written from now on is encrypted under this one.
    pub key_id: String,
}

impl Store {
    /// Makes the last of the configured keys the current one.
    pub async fn renew_key(&self) -> Result<Renewal, StoreError> {
        let wrong = |problem: String| Err(StoreError::Settings(problem));
        self.check_key().await?;
        let Some(keys) = &self.keys else {
            return wrong("the store is not encrypted: only a new store can get a key".into());
        };
        let (new, current, mut former) = (keys.last(), keys.current(), keys.former());
        let id = |key: &MasterKey| id_text(&key.id());
        let renewal = Renewal { former_key_id: id(&current), key_id: id(&new) };
        let Renewal { former_key_id, key_id } = &renewal;
        former.push(current);
        if former.iter().any(|key| key.id() == new.id()) {
            return wrong(format!(
                "the last configured key, `{key_id}`, is or was the store's key: add a new one as the \
                 last line of the key file on every host; `openssl rand -hex 32` makes one"
            ));
        }
        if former.len() > FORMER_MAX {
            return wrong(format!("the key of a store can be renewed {FORMER_MAX} times"));
        }
        // If two renewals both succeeded, the mark would lose one of the new keys.
        let (claim, own) =
            (format!("encryption/after-{former_key_id}"), Bytes::from(key_id.clone()));
        if !with_retries(|| self.put_if_absent(&claim, own.clone())).await? {
            return wrong(format!(
                "another renewal has begun with the key that `{claim}` in the store names: make that key \
                 the last line, and repeat this"
            ));
        }
        let mark = self.encode(Mark::new(&new, &former))?;
        with_retries(|| self.put(MARK, mark.clone())).await?;
        self.check_key().await?;
        Ok(renewal)
    }
}

#[cfg(test)]
mod tests {
    use api::config::{EncryptionSection, StoreSection};

    use super::*;

    #[tokio::test]
    async fn stores_that_are_open_follow_a_renewal_and_the_former_key_reads_nothing_new() {
        let folder = tempfile::tempdir().expect("a folder");
        let uri = format!("file://{}/store", folder.path().display());
        let open = |name: &str, keys: &[&str]| {
            let key_file = folder.path().join(name);
            let lines = Vec::from_iter(keys.iter().map(|digits| digits.repeat(32))).join("\r\n");
            std::fs::write(&key_file, lines).expect("written");
            let encryption = EncryptionSection { key_file, ..EncryptionSection::default() };
            Store::open(&StoreSection { encryption, ..StoreSection::default() }, &uri)
                .expect("opens")
        };
        let (old, new) = ("jobs/a/model/old", "jobs/a/logs/new");
        let (running, outsider) = (open("key", &["11"]), open("other", &["11"]));
        assert!(running.renew_key().await.is_err_and(|it| it.to_string().contains("last line")));
        running.put(old, "1".into()).await.expect("written");
        for keys in [["11", "22"], ["22", "33"]] {
            open("key", &keys).renew_key().await.expect("renewed");
        }
        open("key", &["22", "33"]).put(new, "2".into()).await.expect("written");
        for store in [running, open("key", &["33"])] {
            assert_eq!(store.get(old).await.expect("read"), "1");
            assert_eq!(store.get_range(new, 0..1, 1).await.expect("read"), "2");
        }
        assert!(outsider.get(new).await.is_err_and(|error| error.is_key_mistake()));
        assert!(outsider.check_key().await.is_err_and(|error| error.is_key_mistake()));
        assert!(open("key", &["33", "11"]).renew_key().await.is_err());
    }

    #[tokio::test]
    async fn logs_of_earlier_releases_are_read_beside_encrypted_ones() {
        let plain =
            Store::with_inner(std::sync::Arc::new(object_store::memory::InMemory::new()), "");
        let sealed = plain.clone().encrypted(&crate::StoreKey::from_bytes([1; 32]));
        let [a, b, c] = ["a", "b", "c"].map(|name| format!("jobs/j/metrics/{name}"));
        for (store, key) in [(&plain, &a), (&plain, &b), (&sealed, &b), (&sealed, &c)] {
            store.put(key, vec![7; 100].into()).await.expect("written");
        }
        let list = async |store: &Store| {
            let listed = store.list("jobs").await.expect("listed").into_iter();
            listed.map(|it| format!("{} {}", &it.key[15..], it.bytes)).collect::<Vec<_>>()
        };
        assert_eq!(list(&sealed).await, ["a 100", "b 100", "c 100"]);
        assert_eq!(list(&plain).await, ["a 100", "b.sealed 172", "c.sealed 172"]);
        for key in [&a, &b] {
            assert_eq!(sealed.size(key).await, Ok(100));
            assert_eq!(sealed.get(key).await.expect("read"), vec![7; 100]);
            assert_eq!(sealed.get_range(key, 98..100, 100).await.expect("read"), vec![7; 2]);
            assert_eq!(sealed.put_if_absent(key, "other".into()).await, Ok(false));
        }
        sealed.delete_below("jobs", |_| false).await.expect("deleted");
        assert_eq!(list(&plain).await, [""; 0]);
    }
}
