//! Checks callers' cluster tokens. The token is compared in constant time and never appears in an
//! error message.

use api::protocol::connect::TOKEN_KEY;
use store::SigningKeys;
use tonic::metadata::MetadataValue;
use tonic::service::Interceptor;
use tonic::{Request, Status};

use crate::rpc::token_workers::TokenWorkers;

/// The gRPC metadata key that marks a rejection caused by a retired token.
const RETIRED_KEY: &str = "cohort-token-retired";

/// Rejects every call without the cluster token.
#[derive(Clone)]
pub(crate) struct TokenCheck {
    pub(crate) keys: SigningKeys,
    pub(crate) workers: TokenWorkers,
}

impl TokenCheck {
    /// Accepts the tokens that are not retired.
    pub(crate) fn new(keys: SigningKeys) -> Self {
        Self { keys, workers: TokenWorkers::default() }
    }

    /// Returns whether `token` is a valid cluster token.
    pub(crate) fn accepts(&self, token: &[u8]) -> bool {
        self.keys.is_accepted_token(token)
    }

    /// Like [`Self::accepts`], but returns an error with the reason.
    pub(crate) fn check(&self, token: &[u8]) -> Result<(), Status> {
        if self.accepts(token) { Ok(()) } else { Err(self.rejection(token)) }
    }

    /// Returns the error for a rejected token.
    pub(crate) fn rejection(&self, token: &[u8]) -> Status {
        if !self.keys.is_retired_token(token) {
            return token_error("wrong cluster token");
        }
        let mut status = token_error("this cluster token was retired");
        status.metadata_mut().insert(RETIRED_KEY, MetadataValue::from_static("1"));
        status
    }
}

impl Interceptor for TokenCheck {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let token =
            request.metadata().get(TOKEN_KEY).ok_or_else(|| token_error("no cluster token"))?;
        self.check(token.as_bytes())?;
        Ok(request)
    }
}

/// Returns whether `status` reports a retired token.
pub(crate) fn is_retired(status: &Status) -> bool {
    status.metadata().contains_key(RETIRED_KEY)
}

/// Returns the error for a missing or wrong token.
pub(crate) fn token_error(problem: &str) -> Status {
    Status::unauthenticated(format!(
        "{problem}: set `cluster.token_file` to a copy of the coordinator's token file"
    ))
}

/// Returns the error for a caller that needs a certificate but presented none.
pub(crate) fn missing_certificate_error() -> Status {
    Status::unauthenticated(
        "only a key works without a certificate: set `tls.certificate` and `tls.key`, or use `cluster login`",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_the_exact_token_and_never_reveals_it() {
        let mut check = TokenCheck::new(SigningKeys::from_token(api::Secret::new("correct-horse")));
        for (token, is_accepted) in [
            ("correct-horse", true),
            ("correct-hors", false),
            ("Correct-horse", false),
            ("", false),
        ] {
            assert_eq!(check.accepts(token.as_bytes()), is_accepted, "{token:?}");
        }

        let error = check.call(Request::new(())).expect_err("no token");
        assert_eq!(error.code(), tonic::Code::Unauthenticated);
        assert!(error.message().contains("cluster.token_file"), "{error}");
        assert!(!format!("{error:?}").contains("correct-horse"));
    }
}
