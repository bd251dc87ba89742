//! Shares a live page's background updates among the viewers who would see the same content. An
//! expensive page is then rendered about once a second, however many tabs show it.
//!
//! A page that a user opens or reloads is always rendered anew.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::caller::Role;
use api::{Name, lock};
use axum::http::HeaderName;
use coordinator_core::permissions::Permissions;
use maud::Markup;

use crate::page::Result;

/// `console.js` sends this header with a live page's background updates.
pub(crate) const LIVE_UPDATE_HEADER: HeaderName = HeaderName::from_static("x-cohort-live-update");
/// Shorter than `REFRESH_MS` in `console.js`, so that an update is never older than the page that it
/// replaces.
const MAX_AGE: Duration = Duration::from_secs(1);

/// Everything that decides which runs, endpoints and workers a viewer sees.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Audience {
    selected_project: String,
    is_administrator: bool,
    roles: BTreeMap<String, Role>,
    endpoint: Option<Name>,
    are_roles_on: bool,
    are_roles_strict: bool,
}

impl Audience {
    pub(crate) fn new(permissions: &Permissions, selected_project: &str) -> Self {
        Self {
            selected_project: selected_project.to_owned(),
            is_administrator: permissions.is_administrator,
            roles: permissions.roles.clone(),
            endpoint: permissions.endpoint.clone(),
            are_roles_on: permissions.are_roles_on,
            are_roles_strict: permissions.are_roles_strict,
        }
    }
}

struct Rendering {
    expires_at: Instant,
    content: Markup,
}

/// Locked during a rendering, so that other viewers wait for it instead of starting their own.
type Slot = Arc<tokio::sync::Mutex<Option<Rendering>>>;

/// One page's latest content for each audience. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct SharedUpdates(Arc<Mutex<BTreeMap<Audience, Slot>>>);

impl SharedUpdates {
    /// Returns content whose rendering started at most [`MAX_AGE`] before `requested_at`. Errors are
    /// not shared.
    pub(crate) async fn get_or_render(
        &self,
        audience: Audience,
        requested_at: Instant,
        render: impl Future<Output = Result<Markup>>,
    ) -> Result<Markup> {
        let slot = self.slot_for(audience, requested_at);
        let mut latest = slot.lock().await;
        if let Some(rendering) = latest.as_ref().filter(|it| requested_at < it.expires_at) {
            return Ok(rendering.content.clone());
        }

        let expires_at = Instant::now() + MAX_AGE;
        let content = render.await?;
        *latest = Some(Rendering { expires_at, content: content.clone() });
        Ok(content)
    }

    /// Also drops the expired content of other audiences.
    fn slot_for(&self, audience: Audience, now: Instant) -> Slot {
        let is_fresh = |slot: &Slot| {
            slot.try_lock()
                .is_ok_and(|latest| latest.as_ref().is_some_and(|it| now < it.expires_at))
        };

        let mut slots = lock(&self.0);
        slots.retain(|_, slot| Arc::strong_count(slot) > 1 || is_fresh(slot));
        Arc::clone(slots.entry(audience).or_default())
    }
}

#[cfg(test)]
mod tests {
    use maud::html;

    use super::*;

    #[tokio::test]
    async fn only_recent_content_is_shared_and_only_with_the_same_audience() {
        let updates = SharedUpdates::default();
        let load = async |member_of: &str, selected_project: &str, time: Instant, text: &str| {
            let roles = [(member_of.to_owned(), Role::Member)].into();
            let permissions = Permissions { roles, ..Permissions::default() };
            let audience = Audience::new(&permissions, selected_project);
            let content =
                updates.get_or_render(audience, time, async { Ok(html! { (text) }) }).await;
            content.ok().map(Markup::into_string).unwrap_or_default()
        };

        let start = Instant::now();
        assert_eq!(load("vision", "", start, "first").await, "first");
        assert_eq!(load("vision", "", start, "second").await, "first");
        assert_eq!(load("speech", "", start, "other roles").await, "other roles");
        assert_eq!(load("vision", "vision", start, "one project").await, "one project");

        assert_eq!(load("vision", "", Instant::now() + MAX_AGE, "later").await, "later");
        assert_eq!(lock(&updates.0).len(), 1, "the expired content is dropped");
    }
}
