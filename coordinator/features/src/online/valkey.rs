//! The online store in Valkey or Redis: one hash for each group.
//!
//! The hash also stores the session that owns it and its journal position, and every command checks
//! both. A deposed leader therefore changes nothing, and a server that has lost data is detected
//! and refilled.

use std::sync::atomic::{AtomicU64, Ordering};

use redis::{Cmd, cmd};

use super::ScanPage;
use super::connection::{ValkeyAddress, ValkeyClient};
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
    client: ValkeyClient,
    key: String,
    owner: String,
    position: AtomicU64,
}

fn parse_number(field: Option<&Option<Vec<u8>>>) -> Option<u64> {
    str::from_utf8(field?.as_ref()?).ok()?.parse().ok()
}

impl ValkeyStore {
    pub(super) fn new(address: ValkeyAddress, folder: &str) -> Self {
        let client = ValkeyClient::new(address);
        let key = format!("cohort/{folder}");
        Self { client, key, owner: store::nonce(), position: AtomicU64::new(0) }
    }

    /// Starts a command that runs `script` on the hash, with the owner as its first argument.
    fn script_command(&self, script: &str) -> Cmd {
        let mut command = cmd("EVAL");
        // 1 is the number of keys.
        command.arg(script).arg(1_u32).arg(self.key.as_str()).arg(self.owner.as_str());
        command
    }

    /// Takes over the hash from its previous owner, and returns its journal position.
    pub(super) async fn claim(&self) -> Result<u64> {
        let position: String = self.client.call(&self.script_command(CLAIM_SCRIPT)).await?;
        let position = position.parse::<u64>().unwrap_or(0);
        self.position.store(position, Ordering::SeqCst);
        Ok(position)
    }

    pub(super) async fn clear(&self) -> Result<()> {
        self.position.store(0, Ordering::SeqCst);
        self.client.call(&self.script_command(CLEAR_SCRIPT)).await
    }

    pub(super) async fn erase(&self) -> Result<()> {
        let mut command = cmd("UNLINK");
        command.arg(self.key.as_str());
        self.client.call(&command).await
    }

    pub(super) async fn apply(&self, edits: Vec<OnlineEdit>, position: u64) -> Result<()> {
        let mut command = self.script_command(APPLY_SCRIPT);
        command.arg(self.position.load(Ordering::SeqCst)).arg(position);
        for (id, entry) in edits {
            command.arg(format!("{RECORD_FIELD_PREFIX}{id}")).arg(entry.unwrap_or_default());
        }

        let is_applied: bool = self.client.call(&command).await?;
        if !is_applied {
            return Err(FeatureStoreError::leader_replaced());
        }
        self.position.store(position, Ordering::SeqCst);
        Ok(())
    }

    pub(super) async fn get(&self, ids: Vec<String>) -> Result<Vec<Option<Vec<u8>>>> {
        let min_position = self.position.load(Ordering::SeqCst);
        let mut command = cmd("HMGET");
        command.arg(self.key.as_str()).arg("owner").arg("position");
        for id in &ids {
            command.arg(format!("{RECORD_FIELD_PREFIX}{id}"));
        }
        let mut reply: Vec<Option<Vec<u8>>> = self.client.call(&command).await?;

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
        let mut command = cmd("HSCAN");
        command.arg(self.key.as_str()).arg(cursor).arg("COUNT").arg(limit);
        let (next_cursor, fields): (u64, Vec<(String, Vec<u8>)>) =
            self.client.call(&command).await?;

        // Check ownership after the scan, because a missing hash looks like the last page.
        self.get(Vec::new()).await?;

        let mut records = Vec::new();
        for (field, entry) in fields {
            if let Some(id) = field.strip_prefix(RECORD_FIELD_PREFIX) {
                records.push((id.to_owned(), entry));
            }
        }
        Ok((records, (next_cursor != 0).then(|| next_cursor.to_string())))
    }
}
