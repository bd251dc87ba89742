//! The online store in Valkey or Redis: one hash for each group.
//!
//! The hash also stores the session that owns it and its journal position, and every command checks
//! both. A deposed leader therefore changes nothing, and a server that has lost data is detected
//! and refilled.

use std::sync::atomic::{AtomicU64, Ordering};

use super::Page;
use super::resp::{Client, Reply, ValkeyAddress};
use crate::error::{Error, Result};
use crate::journal::Edit;

/// A record's hash field is this prefix followed by its id.
const RECORD: &str = "r:";
const CLAIM: &str = "
    redis.call('HSET', KEYS[1], 'owner', ARGV[1])
    redis.call('HSETNX', KEYS[1], 'position', '0')
    return redis.call('HGET', KEYS[1], 'position')";
const CLEAR: &str = "
    redis.call('UNLINK', KEYS[1])
    return redis.call('HSET', KEYS[1], 'owner', ARGV[1], 'position', '0')";
/// The arguments are the owner, the old and new positions, and field-value pairs.
const APPLY: &str = "
    local head = redis.call('HMGET', KEYS[1], 'owner', 'position')
    if head[1] ~= ARGV[1] or (head[2] ~= ARGV[2] and head[2] ~= ARGV[3]) then return 0 end
    for i = 4, #ARGV, 2 do
        if ARGV[i + 1] == '' then redis.call('HDEL', KEYS[1], ARGV[i])
        else redis.call('HSET', KEYS[1], ARGV[i], ARGV[i + 1]) end
    end
    redis.call('HSET', KEYS[1], 'position', ARGV[3])
    return 1";

pub(crate) struct Valkey {
    client: Client,
    key: String,
    owner: String,
    position: AtomicU64,
}

fn number(field: Option<&Option<Vec<u8>>>) -> Option<u64> {
    str::from_utf8(field?.as_ref()?).ok()?.parse().ok()
}

impl Valkey {
    pub(super) fn new(address: ValkeyAddress, folder: &str) -> Self {
        let (client, key) = (Client::new(address), format!("cohort/{folder}"));
        Self { client, key, owner: store::nonce(), position: AtomicU64::new(0) }
    }

    async fn run(&self, script: &str, arguments: &[&[u8]]) -> Result<Option<u64>> {
        let start = ["EVAL", script, "1", &self.key, &self.owner].map(str::as_bytes);
        Ok(number(self.client.call(&[&start[..], arguments].concat()).await?.first()))
    }

    /// Takes over the hash from its previous owner, and returns its journal position.
    pub(super) async fn claim(&self) -> Result<u64> {
        let position = self.run(CLAIM, &[]).await?.unwrap_or(0);
        self.position.store(position, Ordering::SeqCst);
        Ok(position)
    }

    pub(super) async fn clear(&self) -> Result<()> {
        self.position.store(0, Ordering::SeqCst);
        self.run(CLEAR, &[]).await.map(drop)
    }

    pub(super) async fn erase(&self) -> Result<()> {
        self.client.call(&[b"UNLINK", self.key.as_bytes()]).await.map(drop)
    }

    pub(super) async fn apply(&self, edits: Vec<Edit>, position: u64) -> Result<()> {
        let positions = [self.position.load(Ordering::SeqCst), position];
        let mut arguments = Vec::from(positions.map(|it| it.to_string().into_bytes()));
        for (id, entry) in edits {
            arguments.extend([format!("{RECORD}{id}").into_bytes(), entry.unwrap_or_default()]);
        }

        let arguments: Vec<&[u8]> = arguments.iter().map(Vec::as_slice).collect();
        if self.run(APPLY, &arguments).await? != Some(1) {
            return Err(Error::replaced());
        }
        self.position.store(position, Ordering::SeqCst);
        Ok(())
    }

    pub(super) async fn get(&self, ids: Vec<String>) -> Result<Reply> {
        let least = self.position.load(Ordering::SeqCst);
        let fields: Vec<String> = ids.iter().map(|id| format!("{RECORD}{id}")).collect();
        let mut words = Vec::from(["HMGET", &self.key, "owner", "position"].map(str::as_bytes));
        words.extend(fields.iter().map(String::as_bytes));
        let mut reply = self.client.call(&words).await?;

        let is_sound = reply.len() == 2 + ids.len()
            && reply[0].as_deref() == Some(self.owner.as_bytes())
            && number(reply.get(1)) >= Some(least);
        if is_sound { Ok(reply.split_off(2)) } else { Err(Error::replaced()) }
    }

    pub(super) async fn scan(&self, cursor: Option<String>, limit: usize) -> Result<Page<Vec<u8>>> {
        let cursor = cursor.map_or(Ok(0), |text| text.parse::<u64>());
        let cursor =
            cursor.map_err(|_| Error::Invalid("the cursor is not from this list".into()))?;
        let (cursor, limit) = (cursor.to_string(), limit.to_string());
        let words = ["HSCAN", &self.key, &cursor, "COUNT", &limit].map(str::as_bytes);
        let reply = self.client.call(&words).await?;

        // Check ownership after the scan, because a missing hash looks like the last page.
        self.get(Vec::new()).await?;

        let next = number(reply.first()).ok_or_else(Error::replaced)?;
        let (mut texts, mut found) = (reply.into_iter().skip(1).flatten(), Vec::new());
        while let Some((field, entry)) = texts.next().zip(texts.next()) {
            if let Some(id) = String::from_utf8_lossy(&field).strip_prefix(RECORD) {
                found.push((id.to_owned(), entry));
            }
        }
        Ok((found, (next != 0).then(|| next.to_string())))
    }
}
