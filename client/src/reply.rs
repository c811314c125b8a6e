//! Responses, as zero-copy views into the archive that a batch's responses share.

use bytes::Bytes;
use raftlet_contract::problems::ProblemType;
use raftlet_contract::{ArchivedReplies, ArchivedReply, Replies as Archive};

use crate::error::{Error, Problem};

/// A slice of a validated archive of responses, with its log index and term.
#[derive(Debug, Clone)]
pub(crate) struct Received {
    archive: Bytes,
    first: usize,
    count: usize,
    index: u64,
    term: u64,
    /// An earlier attempt may have been applied.
    maybe_applied: bool,
}

/// The module's response to one request.
///
/// All responses of a batch share one buffer, which stays in memory as long as any of them or their bodies. Copy data
/// that you keep for a long time.
#[derive(Debug, Clone)]
pub struct Reply {
    archive: Bytes,
    position: usize,
    index: u64,
    term: u64,
}

/// The responses to an explicit batch, in the order of its requests.
#[derive(Debug, Clone)]
pub struct Replies {
    received: Received,
}

impl Received {
    /// Validates the archive, which must have `count` replies.
    pub(crate) fn read(archive: Bytes, count: usize, index: u64, term: u64) -> Result<Received, String> {
        let found = Archive::access(&archive).map_err(|error| error.to_string())?.replies.len();
        if found != count {
            return Err(format!("{found} replies to {count} requests"));
        }
        Ok(Received { archive, first: 0, count, index, term, maybe_applied: false })
    }

    /// Returns `count` responses, starting at `first`.
    pub(crate) fn part(&self, first: usize, count: usize) -> Received {
        assert!(first + count <= self.count, "a part is inside the whole");
        Received { archive: self.archive.clone(), first: self.first + first, count, ..*self }
    }

    /// Records whether an earlier attempt may have been applied.
    pub(crate) fn in_doubt(self, maybe_applied: bool) -> Received {
        Received { maybe_applied, ..self }
    }

    /// A cheap check for a status that may be retryable. `problem` has the details.
    pub(crate) fn has_retryable_status(&self) -> bool {
        matches!(archived(&self.archive, self.first).status.to_native(), 503 | 504)
    }

    pub(crate) fn is_in_doubt(&self) -> bool {
        self.maybe_applied
    }

    /// How many of the requests weren't executed because their client session has ended.
    pub(crate) fn expired(&self) -> usize {
        let expired = ProblemType::ClientSessionExpired;
        let is_expired = |at: &usize| {
            archived(&self.archive, self.first + at).status == expired.status()
                && self.problem(*at).is_some_and(|problem| problem.failure.kind == expired.name())
        };
        (0..self.count).filter(is_expired).count()
    }

    pub(crate) fn term(&self) -> u64 {
        self.term
    }

    /// Returns the node's error at this position, if there is one.
    pub(crate) fn problem(&self, position: usize) -> Option<Problem> {
        let reply = archived(&self.archive, self.first + position);
        let problem = Problem::read(reply.status.to_native(), &reply.content_type, &reply.body)?;
        let retry_after = reply.headers.iter().find(|header| header.name == "retry-after");
        Some(problem.with_wait(retry_after.map(|header| &header.value[..])))
    }

    fn reply(&self, position: usize) -> Result<Reply, Error> {
        assert!(position < self.count, "there are {} replies", self.count);
        match self.problem(position) {
            // After an indefinite failure, only a replayed response settles the outcome.
            Some(problem) if self.maybe_applied && !is_replayed(archived(&self.archive, self.first + position)) => {
                Err(Error::Unknown(problem.failure))
            }
            Some(problem) => Err(problem.into_error()),
            None => Ok(Reply {
                archive: self.archive.clone(),
                position: self.first + position,
                index: self.index,
                term: self.term,
            }),
        }
    }

    /// The only reply.
    pub(crate) fn into_reply(self) -> Result<Reply, Error> {
        self.reply(0)
    }

    pub(crate) fn into_replies(self) -> Replies {
        Replies { received: self }
    }
}

/// `archive` must have been validated and have a reply at `position`.
fn archived(archive: &Bytes, position: usize) -> &ArchivedReply {
    // SAFETY: a `Received` is only made of an archive that was validated, and the bytes are immutable.
    let replies = unsafe { rkyv::access_unchecked::<ArchivedReplies>(archive) };
    &replies.replies[position]
}

fn is_replayed(reply: &ArchivedReply) -> bool {
    reply.headers.iter().any(|header| header.name == "idempotent-replayed")
}

impl Reply {
    fn archived(&self) -> &ArchivedReply {
        archived(&self.archive, self.position)
    }

    /// Returns the HTTP status, 200 to 599. It always comes from the module: errors of the host are returned as
    /// [`Error`].
    pub fn status(&self) -> u16 {
        self.archived().status.to_native()
    }

    /// Returns whether the status is 200 to 299.
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status())
    }

    /// Returns the content type, which is empty if the module set none.
    pub fn content_type(&self) -> &str {
        &self.archived().content_type
    }

    /// Iterates over the headers. Names are in lower case.
    pub fn headers(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.archived().headers.iter().map(|header| (header.name.as_str(), header.value.as_slice()))
    }

    /// Returns the first header with this name, which must be in lower case.
    pub fn header(&self, name: &str) -> Option<&[u8]> {
        self.headers().find_map(|(own, value)| (own == name).then_some(value))
    }

    /// Returns the body without copying it.
    pub fn body(&self) -> Bytes {
        self.archive.slice_ref(self.archived().body.as_slice())
    }

    /// Returns the log index at which a command was applied, or of the state that a query has read.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the Raft term of that log entry.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Returns whether this is the recorded response of an earlier command with the same idempotency key.
    pub fn is_replayed(&self) -> bool {
        is_replayed(self.archived())
    }
}

impl Replies {
    /// Returns the number of responses, which equals the number of requests.
    pub fn len(&self) -> usize {
        self.received.count
    }

    /// Returns false, because a batch is never empty.
    pub fn is_empty(&self) -> bool {
        self.received.count == 0
    }

    /// Returns the result of the request at this position.
    ///
    /// # Errors
    /// The node rejected this request, or its outcome is unknown. The other requests are not affected.
    ///
    /// # Panics
    /// If `position` is out of range.
    pub fn get(&self, position: usize) -> Result<Reply, Error> {
        self.received.reply(position)
    }

    /// Iterates over the results, in the order of the requests.
    pub fn iter(&self) -> impl Iterator<Item = Result<Reply, Error>> {
        (0..self.len()).map(|position| self.get(position))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raftlet_contract::{Header, Reply as Owned};

    fn archive() -> Bytes {
        let reply = |status, content_type: &str, body: &str| Owned {
            status,
            content_type: content_type.to_owned(),
            headers: vec![Header { name: "etag".into(), value: b"\"7\"".to_vec() }],
            body: body.as_bytes().to_vec(),
        };
        let problem = r#"{"type":"/_/problems/module-trap","detail":"d","outcome":"rejected"}"#;
        let replies =
            vec![reply(201, "text/plain", "one"), reply(500, "application/problem+json", problem), reply(404, "", "")];
        Archive { replies }.to_bytes().into()
    }

    #[test]
    fn replies_are_views_into_one_archive() {
        let archive = archive();
        let replies = Received::read(archive.clone(), 3, 9, 2).unwrap().into_replies();
        let first = replies.get(0).unwrap();
        assert_eq!((first.status(), first.content_type(), first.index(), first.term()), (201, "text/plain", 9, 2));
        assert_eq!((first.header("etag"), first.header("none")), (Some(&b"\"7\""[..]), None));
        assert!(archive.as_ptr_range().contains(&first.body().as_ptr()), "the body was copied");
        assert!(matches!(replies.get(1), Err(Error::Rejected(failure)) if failure.kind == "module-trap"));
        assert_eq!(replies.iter().filter(Result::is_ok).count(), 2);
        let in_doubt = Received::read(archive.clone(), 3, 9, 2).unwrap().in_doubt(true).into_replies();
        assert!(matches!(in_doubt.get(1), Err(Error::Unknown(failure)) if failure.kind == "module-trap"));
        assert!(in_doubt.get(0).is_ok());
        assert!(!first.is_replayed() && !replies.is_empty());
    }

    #[test]
    fn part_starts_at_given_offset() {
        let received = Received::read(archive(), 3, 1, 1).unwrap();
        assert_eq!(received.part(2, 1).into_reply().unwrap().status(), 404);
        assert!(received.part(1, 2).problem(0).is_some());
    }

    #[test]
    fn invalid_archive_or_wrong_count_is_an_error() {
        let complete = archive();
        assert!(Received::read(complete.clone(), 2, 1, 1).unwrap_err().contains("3 replies to 2"));
        let torn = complete.slice(..complete.len() - 1);
        assert!(Received::read(torn, 3, 1, 1).unwrap_err().contains("archive"));
    }
}
