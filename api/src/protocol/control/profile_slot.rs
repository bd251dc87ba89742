//! Passes a profile request from a rank's control thread to its training thread, and the recording
//! back.

use crate::diagnosis::profile::{ProfileRequest, ProfileResponse, RankProfile, SPANS_PER_PAGE};

/// The state of a rank's latest profile. A rank records one at a time.
#[derive(Debug, Default)]
pub enum ProfileSlot {
    /// There is no profile.
    #[default]
    Empty,
    /// The recording starts with the next step.
    Requested(ProfileRequest),
    /// The training thread records its steps.
    Recording(ProfileRequest),
    /// The recording stays until the next one, because a client may repeat any request.
    Recorded(ProfileRequest, RankProfile),
}

impl ProfileSlot {
    /// Responds to a client's request, and accepts it if it is for a new profile.
    pub(super) fn respond(&mut self, request: ProfileRequest) -> ProfileResponse {
        match self {
            Self::Requested(current) | Self::Recording(current) if current.id == request.id => {
                ProfileResponse::Recording
            }
            Self::Requested(_) | Self::Recording(_) => {
                ProfileResponse::Refused("it is recording another profile".into())
            }
            Self::Recorded(current, profile) if current.id == request.id => {
                let page = profile.spans.chunks(SPANS_PER_PAGE).nth(request.page);
                let spans = page.unwrap_or_default().to_vec();
                let gpu = profile.gpu.clone();
                ProfileResponse::Page(Box::new(RankProfile { gpu, spans, ..*profile }))
            }
            // A new recording would not continue the pages that the client has read.
            _ if request.page > 0 => {
                ProfileResponse::Refused("another profile has replaced this one".into())
            }
            _ => {
                *self = Self::Requested(request);
                ProfileResponse::Recording
            }
        }
    }

    /// Returns the number of steps to record, if a recording must start now.
    pub fn start(&mut self) -> Option<u32> {
        let Self::Requested(request) = *self else { return None };
        *self = Self::Recording(request);
        Some(request.steps)
    }

    /// Offers the finished recording to the client.
    pub fn finish(&mut self, profile: RankProfile) {
        if let Self::Recording(request) = *self {
            *self = Self::Recorded(request, profile);
        }
    }

    /// Forgets the profile. Returns whether its recording was under way.
    pub fn clear(&mut self) -> bool {
        matches!(std::mem::take(self), Self::Recording(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::profile::{ProfileSpan, Track};

    fn request(id: u64, page: usize) -> ProfileRequest {
        ProfileRequest { id, steps: 3, page }
    }

    fn profile(span_count: usize) -> RankProfile {
        let span = ProfileSpan {
            name: "add".into(),
            track: Track::Compute,
            start_ns: 0,
            duration_ns: 1,
            bytes: 0,
            flops: 0,
        };
        RankProfile { spans: vec![span; span_count], ..RankProfile::default() }
    }

    #[test]
    fn repeated_requests_record_once_and_read_every_page() {
        let mut slot = ProfileSlot::default();
        assert_eq!(slot.start(), None);
        assert_eq!(slot.respond(request(1, 0)), ProfileResponse::Recording);
        assert_eq!(slot.start(), Some(3));
        assert_eq!(slot.respond(request(1, 0)), ProfileResponse::Recording);
        assert_eq!(slot.start(), None);

        slot.finish(profile(SPANS_PER_PAGE + 5));
        for (page, span_count) in [(0, SPANS_PER_PAGE), (1, 5), (1, 5), (2, 0), (usize::MAX, 0)] {
            let expected = ProfileResponse::Page(Box::new(profile(span_count)));
            assert_eq!(slot.respond(request(1, page)), expected);
        }
    }

    #[test]
    fn the_pages_of_two_profiles_are_never_mixed() {
        let mut slot = ProfileSlot::default();
        slot.respond(request(1, 0));
        slot.start();
        assert!(matches!(slot.respond(request(2, 0)), ProfileResponse::Refused(_)));
        slot.finish(profile(1));

        assert_eq!(slot.respond(request(2, 0)), ProfileResponse::Recording);
        slot.start();
        slot.finish(profile(2));
        assert!(matches!(slot.respond(request(1, 1)), ProfileResponse::Refused(_)));
    }

    #[test]
    fn an_interrupted_recording_does_not_block_the_next() {
        let mut slot = ProfileSlot::default();
        slot.respond(request(1, 0));
        slot.start();
        assert!(slot.clear());
        assert!(!slot.clear());
        assert_eq!(slot.respond(request(2, 0)), ProfileResponse::Recording);
    }
}
