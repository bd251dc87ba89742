//! Worker identities, and the invitations through which hosts obtain them. An identity or
//! invitation is revoked by deleting its record.

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{never_archived_row, read, roles_enabled};
use crate::decision::{Millis, Rejection};
use crate::kinds::{Kind, KindHooks, ListRow, ReconcilePlan, ReconcileView, RecordOf};
use crate::records::Records;
use crate::transaction::RecordKey;

/// The record kind for a worker's own credentials, which replace the shared cluster token. The
/// record is named after the worker.
#[derive(Debug)]
pub struct WorkerIdentity;

/// The hashes of the credentials that a worker presents.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CredentialHashes {
    /// The hash of the worker's key.
    pub key: String,
    /// The hash of the worker's certificate. Empty if the cluster has no TLS.
    pub certificate: String,
}

/// The credentials accepted for a worker, and their scope.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IdentitySpec {
    /// The newest key and certificate.
    #[serde(rename = "present")]
    pub current: CredentialHashes,
    /// The credentials from before a renewal, valid until the worker connects with the new ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "former")]
    pub previous: Option<CredentialHashes>,
    /// The only project that the worker may serve. That project's jobs can read the worker's key,
    /// so the key must not give access to other projects. Never changes once set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// The invitation that the host joined with. Revoking the identity also revokes the invitation,
    /// or the host could use it to join again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invitation: Option<String>,
}

impl IdentitySpec {
    /// Returns whether these credentials are valid. The key and certificate files are replaced one
    /// at a time, so either may still be the previous one.
    pub fn accepts(&self, presented: &CredentialHashes) -> bool {
        self.has_key(&presented.key)
            && self.valid_credentials().any(|it| it.certificate == presented.certificate)
    }

    /// Returns whether `hash` matches the current or previous key.
    pub fn has_key(&self, hash: &str) -> bool {
        self.valid_credentials().any(|it| it.key == hash)
    }

    fn valid_credentials(&self) -> impl Iterator<Item = &CredentialHashes> {
        self.previous.iter().chain([&self.current])
    }
}

impl WorkerIdentity {
    /// Returns the label that names this identity in task credentials. A later worker with the same
    /// name gets a different label.
    pub fn label(record: &RecordOf<Self>) -> String {
        format!("{}_{}", record.id, record.created_ms)
    }

    /// Returns whether the identity with this label still exists.
    pub(crate) fn label_exists(records: &Records, label: &str) -> bool {
        let name = label.split('_').next().unwrap_or_default();
        read::<Self>(records, name).is_some_and(|identity| Self::label(&identity) == label)
    }
}

impl Kind for WorkerIdentity {
    const NAME: &'static str = "worker-identity";
    const IS_RECONCILED: bool = false;
    const IS_FOR_ADMINISTRATORS: bool = true;
    const PLURAL: Option<&'static str> = Some("worker identities");
    const EMPTY_LIST_HELP: [&'static str; 2] = [
        "While roles are on, each worker can have its own certificate and key.",
        "cluster invite --uses 1",
    ];
    const HOOKS: &'static KindHooks = &KindHooks {
        defines_permissions: true,
        on_delete: |draft, records, key| {
            let invitation_id = read::<Self>(records, &key.id).and_then(|it| it.spec.invitation);
            if let Some(id) = invitation_id.filter(|id| read::<Invitation>(records, id).is_some()) {
                draft.delete(RecordKey::new(Invitation::NAME, id));
            }
            Ok(())
        },
        ..KindHooks::NONE
    };
    type Spec = IdentitySpec;
    type Status = ();

    fn admit(
        record: &mut RecordOf<Self>,
        previous: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        if let Some(project) = previous.and_then(|previous| previous.spec.project.clone()) {
            record.spec.project = Some(project);
        }

        let is_expired_or_revoked = |id: &String| read::<Invitation>(view.records(), id).is_none();
        match previous {
            Some(previous) => record.spec.invitation.clone_from(&previous.spec.invitation),
            // The invitation expired or was revoked while the host was joining.
            None if record.spec.invitation.as_ref().is_some_and(is_expired_or_revoked) => {
                let message =
                    "the invitation is no longer valid: `cluster invite` creates another one";
                return Err(Rejection::Conflict(message.into()));
            }
            None => {}
        }

        let message = "a worker can have its own identity only while roles are on: first run `cluster roles on --strict`";
        if roles_enabled(view.records()) {
            Ok(())
        } else {
            Err(Rejection::Conflict(message.into()))
        }
    }

    fn row(record: &RecordOf<Self>) -> ListRow {
        let reason = match record.spec.previous {
            Some(_) => "renewed: the worker has not connected with its new files yet",
            None => "valid",
        };
        never_archived_row::<Self>(record, reason, Vec::new())
    }
}

/// The record kind that counts the hosts that join with one invitation. The record is removed when
/// the invitation expires.
#[derive(Debug)]
pub struct Invitation;

/// A certificate issued in advance for a host that has yet to join. Coordinators cannot issue
/// certificates on demand, because they lack the certificate authority's private key.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IssuedCertificate {
    /// The certificate's hash, as in [`CredentialHashes`].
    pub hash: String,
    /// The certificate and its key, encrypted with the invitation's secret.
    #[serde(rename = "sealed")]
    pub encrypted_bundle: String,
}

/// The limits and usage of an invitation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct InvitationSpec {
    /// When the invitation expires.
    pub expires_ms: u64,
    /// How many hosts can join.
    #[serde(rename = "uses")]
    pub max_uses: u32,
    /// How many hosts have joined.
    #[serde(rename = "used")]
    pub use_count: u32,
    /// Whether hosts get their own identity instead of the cluster's token.
    pub gives_identity: bool,
    /// One certificate per use, if hosts get identities and the cluster has TLS.
    pub certificates: Vec<IssuedCertificate>,
}

impl Kind for Invitation {
    const NAME: &'static str = "invitation";
    const COLUMNS: &'static [&'static str] = &["expires"];
    const IS_FOR_ADMINISTRATORS: bool = true;
    const EMPTY_LIST_HELP: [&'static str; 2] =
        ["An invitation lets a number of hosts join as workers.", "cluster invite --uses 1"];
    const HOOKS: &'static KindHooks = &KindHooks { defines_permissions: true, ..KindHooks::NONE };
    type Spec = InvitationSpec;
    type Status = ();

    fn row(record: &RecordOf<Self>) -> ListRow {
        let InvitationSpec { expires_ms, max_uses, use_count, .. } = &record.spec;
        never_archived_row::<Self>(
            record,
            &format!("used {use_count} of {max_uses} times"),
            vec![json!(expires_ms)],
        )
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &ReconcileView<'_>) -> ReconcilePlan {
        let expires_at = Millis(record.spec.expires_ms);
        ReconcilePlan {
            wake_at: Some(expires_at),
            remove_record: expires_at <= view.now,
            ..ReconcilePlan::default()
        }
    }
}
