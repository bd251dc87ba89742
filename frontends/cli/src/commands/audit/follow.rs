//! Prints audit log entries in order, for export to another system. Implements
//! `cluster audit --follow` and `--cursor`.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use api::ExitClass;
use api::audit::{AuditEntry, AuditFilter, AuditPage, AuditRequest, ChainLink};
use api::protocol::command::Command;
use client::ClusterClient;

use crate::certificates::write_private;
use crate::error::{CliError, ErrorContext, Result};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Tracks a position in the audit log, and prints the entries after it.
pub(super) struct AuditFollower<'a> {
    client: &'a ClusterClient,
    /// The file in which `last_entry` is persisted.
    cursor_path: Option<&'a Path>,
    /// The last entry that was handled, printed or not.
    last_entry: Option<AuditEntry>,
    /// The number of the last entry known to be in the object store. Only a restore can change the
    /// entries up to it, so it is reset whenever the cluster becomes unreachable.
    last_stored_number: u64,
}

impl<'a> AuditFollower<'a> {
    /// Starts after `last_entry`.
    pub(super) fn starting_after(
        client: &'a ClusterClient,
        last_entry: Option<AuditEntry>,
    ) -> Self {
        Self { client, cursor_path: None, last_entry, last_stored_number: 0 }
    }

    /// Starts after the entry in the cursor file, or at the start of the log if the file does not
    /// exist.
    pub(super) fn from_cursor_file(
        client: &'a ClusterClient,
        cursor_path: &'a Path,
    ) -> Result<Self> {
        let error_context = format!("cannot use the cursor `{}`", cursor_path.display());
        let last_entry = match std::fs::read(cursor_path) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            contents => {
                let entry = serde_json::from_slice(&contents.or_usage(&error_context)?)
                    .or_usage(&error_context);
                entry.map_err(|error| {
                    error.with_hint("specify a new file, or one written by --cursor")
                })?
            }
        };

        let follower =
            Self { cursor_path: Some(cursor_path), ..Self::starting_after(client, last_entry) };
        // Save now, so that an unwritable cursor file fails before anything is printed.
        follower.save_cursor()?;
        Ok(follower)
    }

    /// Prints new entries forever, retrying while the cluster is unavailable.
    pub(super) async fn follow(&mut self, print: impl Fn(&AuditEntry)) -> Result<()> {
        let mut has_warned = false;
        loop {
            match self.catch_up(&print).await {
                Ok(()) => has_warned = false,
                Err(error) if error.class() == ExitClass::Unavailable => {
                    self.last_stored_number = 0;
                    if !std::mem::replace(&mut has_warned, true) {
                        eprintln!("warning: {}; trying again", error.message());
                    }
                }
                Err(error) => return Err(error),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Prints all entries after `last_entry`.
    ///
    /// The hash chain can only be verified from its newest end. So this first walks back to the
    /// oldest unread page, remembering only where each page starts, and then reads the pages in
    /// order.
    pub(super) async fn catch_up(&mut self, print: impl Fn(&AuditEntry)) -> Result<()> {
        // A stack of page positions. `None` is the newest page.
        let mut page_starts: Vec<Option<ChainLink>> = vec![None];
        let mut is_oldest_page = true;
        while let Some(page_start) = page_starts.last().cloned() {
            let last_number = self.last_entry.as_ref().map_or(0, |last_entry| last_entry.number);
            // After a restore from a backup, the last printed number may belong to a different
            // entry. Fetch that entry again to compare it.
            let entry_to_recheck = self
                .last_entry
                .as_ref()
                .filter(|_| is_oldest_page && last_number > self.last_stored_number);
            let after = last_number - u64::from(entry_to_recheck.is_some());

            let search =
                AuditFilter { after: Some(after), limit: usize::MAX, ..AuditFilter::default() };
            let request = AuditRequest { search: Some(search), from: page_start };
            let page: AuditPage = self.client.execute(&Command::Audit { request }).await?;
            if let Some(older_page) = page.next.filter(|next| next.number > after) {
                page_starts.push(Some(older_page));
                continue;
            }

            if let Some(last_entry) = entry_to_recheck
                && page.problems.is_empty()
                && page.entries.last() != Some(last_entry)
            {
                let message = format!(
                    "audit log entry {last_number} does not match the last entry read: the cluster was restored, or this is a different cluster"
                );
                let hint = "start again with a new --cursor file, and use --since to skip entries you already have";
                return Err(CliError::new(ExitClass::Conflict, message).with_hint(hint));
            }

            self.last_stored_number = page.head.number;
            is_oldest_page = false;
            page.entries.iter().rev().filter(|entry| entry.number > last_number).for_each(&print);
            if let Some(newest_entry) =
                page.entries.into_iter().next().filter(|it| it.number > last_number)
            {
                self.last_entry = Some(newest_entry);
                self.save_cursor()?;
            }

            super::check_integrity(&page.problems)?;
            page_starts.pop();
        }
        Ok(())
    }

    fn save_cursor(&self) -> Result<()> {
        let Some(cursor_path) = self.cursor_path else { return Ok(()) };
        write_private(cursor_path, serde_json::json!(self.last_entry).to_string().as_bytes())
    }
}
