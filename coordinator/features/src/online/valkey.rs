//! The online store in Valkey or Redis: one hash for each group.
//!
//! The hash also stores the session that owns it and its journal position, and every command checks
//! both. A deposed leader therefore changes nothing, and a server that has lost data is detected
//! and refilled.

use std::sync::atomic::{AtomicU64, Ordering};

use super::ScanPage;
use super::resp::{RespClient, RespReply, ValkeyAddress};
use crate::error::{FeatureStoreError, Result};
use crate::journal::OnlineEdit;

/// A record's hash field is this prefix followed by its id.
const RECORD_FIELD_PREFIX: &str = "r:";
const CLAIM_SCRIPT: &str = "
    redis.call('HSET', KEYS[1], 'owner', ARGV[1])
    redis.call('HSETNX', KEYS[1], 'position', '0')
    return redis.call('HGET', KEYS[1], 'position')";
const CLEAR_SCRIPT: &str = "
    redis.call('UNLINK', KEYS[1])
    return redis.call('HSET', KEYS[1], 'owner', ARGV[1], 'position', '0')";
/// Applies edits. The arguments are the owner, the old and new positions, and field-value pairs,
/// where an empty value deletes the field. Returns 1 on success, and 0 if the owner or position
/// does not match.
const APPLY_SCRIPT: &str = "
    local head = redis.call('HMGET', KEYS[1], 'owner', 'position')
    if head[1] ~= ARGV[1] or (head[2] ~= ARGV[2] and head[2] ~= ARGV[3]) then return 0 end
    for i = 4, #ARGV, 2 do
        if ARGV[i + 1] == '' then redis.call('HDEL', KEYS[1], ARGV[i])
        else redis.call('HSET', KEYS[1], ARGV[i], ARGV[i + 1]) end
    end
    redis.call('HSET', KEYS[1], 'position', ARGV[3])
    return 1";

pub(crate) struct ValkeyStore {
    client: RespClient,
    key: String,
    owner: String,
    position: AtomicU64,
}

fn parse_number(field: Option<&Option<Vec<u8>>>) -> Option<u64> {
    str::from_utf8(field?.as_ref()?).ok()?.parse().ok()
}

impl ValkeyStore {
    pub(super) fn new(address: ValkeyAddress, folder: &str) -> Self {
        let client = RespClient::new(address);
        let key = format!("cohort/{folder}");
        Self { client, key, owner: store::nonce(), position: AtomicU64::new(0) }
    }

    async fn run_script(&self, script: &str, arguments: &[&[u8]]) -> Result<Option<u64>> {
        // "1" is the number of keys.
        let eval_prefix = ["EVAL", script, "1", &self.key, &self.owner].map(str::as_bytes);
        Ok(parse_number(self.client.call(&[&eval_prefix[..], arguments].concat()).await?.first()))
    }

    /// Takes over the hash from its previous owner, and returns its journal position.
    pub(super) async fn claim(&self) -> Result<u64> {
        let position = self.run_script(CLAIM_SCRIPT, &[]).await?.unwrap_or(0);
        self.position.store(position, Ordering::SeqCst);
        Ok(position)
    }

    pub(super) async fn clear(&self) -> Result<()> {
        self.position.store(0, Ordering::SeqCst);
        self.run_script(CLEAR_SCRIPT, &[]).await.map(drop)
    }

    pub(super) async fn erase(&self) -> Result<()> {
        self.client.call(&[b"UNLINK", self.key.as_bytes()]).await.map(drop)
    }

    pub(super) async fn apply(&self, edits: Vec<OnlineEdit>, position: u64) -> Result<()> {
        let positions = [self.position.load(Ordering::SeqCst), position];
        let mut arguments = Vec::from(positions.map(|it| it.to_string().into_bytes()));
        for (id, entry) in edits {
            arguments.extend([
                format!("{RECORD_FIELD_PREFIX}{id}").into_bytes(),
                entry.unwrap_or_default(),
            ]);
        }

        let arguments: Vec<&[u8]> = arguments.iter().map(Vec::as_slice).collect();
        if self.run_script(APPLY_SCRIPT, &arguments).await? != Some(1) {
            return Err(FeatureStoreError::leader_replaced());
        }
        self.position.store(position, Ordering::SeqCst);
        Ok(())
    }

    pub(super) async fn get(&self, ids: Vec<String>) -> Result<RespReply> {
        let min_position = self.position.load(Ordering::SeqCst);
        let fields: Vec<String> =
            ids.iter().map(|id| format!("{RECORD_FIELD_PREFIX}{id}")).collect();
        let mut command = Vec::from(["HMGET", &self.key, "owner", "position"].map(str::as_bytes));
        command.extend(fields.iter().map(String::as_bytes));
        let mut reply = self.client.call(&command).await?;

        // The reply starts with the owner and the position.
        let is_current = reply.len() == 2 + ids.len()
            && reply[0].as_deref() == Some(self.owner.as_bytes())
            && parse_number(reply.get(1)) >= Some(min_position);
        if is_current { Ok(reply.split_off(2)) } else { Err(FeatureStoreError::leader_replaced()) }
    }

    pub(super) async fn scan(
        &self,
        cursor: Option<String>,
        limit: usize,
    ) -> Result<ScanPage<Vec<u8>>> {
        let cursor = cursor.map_or(Ok(0), |text| text.parse::<u64>());
        let cursor = cursor
            .map_err(|_| FeatureStoreError::Invalid("the cursor is not from this list".into()))?;
        let cursor = cursor.to_string();
        let limit = limit.to_string();
        let command = ["HSCAN", &self.key, &cursor, "COUNT", &limit].map(str::as_bytes);
        let reply = self.client.call(&command).await?;

        // Check ownership after the scan, because a missing hash looks like the last page.
        self.get(Vec::new()).await?;

        let next_cursor =
            parse_number(reply.first()).ok_or_else(FeatureStoreError::leader_replaced)?;
        let mut items = reply.into_iter().skip(1).flatten();
        let mut records = Vec::new();
        while let Some((field, entry)) = items.next().zip(items.next()) {
            if let Some(id) = String::from_utf8_lossy(&field).strip_prefix(RECORD_FIELD_PREFIX) {
                records.push((id.to_owned(), entry));
            }
        }
        Ok((records, (next_cursor != 0).then(|| next_cursor.to_string())))
    }
}
