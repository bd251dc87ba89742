//! Searches and verifies the audit log.

use api::audit::{Page, Request, Search};
use api::protocol::command::Command;

use crate::client::ClusterClient;
use crate::error::Result;

impl ClusterClient {
    /// Returns the newest matching entries, and any integrity problems in the entries that were
    /// read. Without a search, the whole log is verified.
    ///
    /// # Errors
    /// `Denied` unless the caller is an administrator.
    pub async fn audit(&self, search: Option<Search>) -> Result<Page> {
        let limit = search.as_ref().map_or(usize::MAX, |search| search.limit);
        let ask = |from| Command::Audit { request: Request { search: search.clone(), from } };
        let mut all: Page = self.execute(&ask(None)).await?;
        while all.next.is_some() && all.entries.len() < limit {
            let page: Page = self.execute(&ask(all.next.take())).await?;
            all.entries.extend(page.entries);
            all.problems.extend(page.problems);
            all.next = page.next;
        }

        all.entries.truncate(limit);
        Ok(all)
    }
}
