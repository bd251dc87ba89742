//! Prints the entries of the audit log in their order, for another system: `cluster audit --follow` and `--cursor`.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use api::ExitClass;
use api::audit::{Entry, Link, Page, Request, Search};
use api::protocol::command::Command;
use client::ClusterClient;

use crate::certificates::write_private;
use crate::error::{CliError, Context, Result};

const POLL: Duration = Duration::from_secs(1);

/// Prints what is new.
pub(super) struct Follower<'a> {
    client: &'a ClusterClient,
    /// The file that has `last`.
    cursor: Option<&'a Path>,
    /// The last entry that was handled, printed or not.
    last: Option<Entry>,
    /// The entries up to this one were in the store. They cannot change while the cluster answers.
    stored: u64,
}

impl<'a> Follower<'a> {
    /// Begins after this entry.
    pub(super) fn after(client: &'a ClusterClient, last: Option<Entry>) -> Self {
        Self { client, cursor: None, last, stored: 0 }
    }

    /// Begins after the entry in the file, or with the first one if there is no file.
    pub(super) fn at(client: &'a ClusterClient, cursor: &'a Path) -> Result<Self> {
        let what = format!("cannot use the cursor `{}`", cursor.display());
        let last = match std::fs::read(cursor) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            found => {
                let parsed = serde_json::from_slice(&found.or_usage(&what)?).or_usage(&what);
                parsed.map_err(|error| {
                    error.with_hint("name a new file, or one that --cursor has written")
                })?
            }
        };
        let follower = Self { cursor: Some(cursor), ..Self::after(client, last) };
        // Fails before anything is printed.
        follower.save()?;
        Ok(follower)
    }

    /// Goes on for ever, also while the cluster does not answer.
    pub(super) async fn follow(&mut self, print: impl Fn(&Entry)) -> Result<()> {
        let mut has_warned = false;
        loop {
            match self.catch_up(&print).await {
                Ok(()) => has_warned = false,
                Err(error) if error.class() == ExitClass::Unavailable => {
                    self.stored = 0;
                    if !std::mem::replace(&mut has_warned, true) {
                        eprintln!("warning: {}; trying again", error.message());
                    }
                }
                Err(error) => return Err(error),
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// The chain can only be checked from its end. So this first walks back to the oldest new page, and keeps only
    /// where each page begins.
    pub(super) async fn catch_up(&mut self, print: impl Fn(&Entry)) -> Result<()> {
        let (mut pages, mut is_oldest): (Vec<Option<Link>>, _) = (vec![None], true);
        while let Some(from) = pages.last().cloned() {
            let done = self.last.as_ref().map_or(0, |last| last.number);
            // After a restore, its number may be that of another entry.
            let doubted = self.last.as_ref().filter(|_| is_oldest && done > self.stored);
            let after = done - u64::from(doubted.is_some());
            let search = Search { after: Some(after), limit: usize::MAX, ..Search::default() };
            let request = Request { search: Some(search), from };
            let page: Page = self.client.execute(&Command::Audit { request }).await?;
            if let Some(older) = page.next.filter(|next| next.number > after) {
                pages.push(Some(older));
                continue;
            }
            if let Some(last) = doubted
                && page.problems.is_empty()
                && page.entries.last() != Some(last)
            {
                let text = format!(
                    "entry {done} of the audit log is not the one that was read last: the cluster was restored, or is another one"
                );
                let hint = "start again with a new --cursor file, and with --since to leave out what you have";
                return Err(CliError::new(ExitClass::Conflict, text).with_hint(hint));
            }
            (self.stored, is_oldest) = (page.head.number, false);
            page.entries.iter().rev().filter(|entry| entry.number > done).for_each(&print);
            if let Some(newest) = page.entries.into_iter().next().filter(|it| it.number > done) {
                self.last = Some(newest);
                self.save()?;
            }
            super::check(&page.problems)?;
            pages.pop();
        }
        Ok(())
    }

    fn save(&self) -> Result<()> {
        let Some(cursor) = self.cursor else { return Ok(()) };
        write_private(cursor, serde_json::json!(self.last).to_string().as_bytes())
    }
}
