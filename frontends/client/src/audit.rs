//! Searches and verifies the audit log.

use api::audit::{AuditFilter, AuditPage, AuditRequest};
use api::protocol::command::Command;

use crate::client::ClusterClient;
use crate::error::Result;

impl ClusterClient {
    /// Returns the newest matching entries, and any integrity problems in the entries that were
    /// read. If `search` is `None`, the whole log is verified.
    ///
    /// # Errors
    /// `Denied` unless the caller is an administrator.
    pub async fn audit(&self, search: Option<AuditFilter>) -> Result<AuditPage> {
        let limit = search.as_ref().map_or(usize::MAX, |search| search.limit);
        let page_request =
            |from| Command::Audit { request: AuditRequest { search: search.clone(), from } };
        let mut combined_page: AuditPage = self.execute(&page_request(None)).await?;
        while combined_page.next.is_some() && combined_page.entries.len() < limit {
            let page: AuditPage = self.execute(&page_request(combined_page.next.take())).await?;
            combined_page.entries.extend(page.entries);
            combined_page.problems.extend(page.problems);
            combined_page.next = page.next;
        }

        combined_page.entries.truncate(limit);
        Ok(combined_page)
    }
}
