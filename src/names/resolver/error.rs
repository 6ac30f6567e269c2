//! Why name servers gave no answer.

use std::sync::Arc;
use std::{fmt, io};

use hickory_proto::ProtoError;
use hickory_proto::op::ResponseCode;

use crate::world::ResolveError;

/// Why one question to one name server failed. The message follows the address of the server.
#[derive(Debug, thiserror::Error)]
pub(super) enum QueryError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("interface {0}: {1}")]
    NoInterface(String, rustix::io::Errno),
    #[error(transparent)]
    Encoding(#[from] ProtoError),
    #[error("the question is too long")]
    TooLong,
    #[error("no answer")]
    NoAnswer,
    #[error("answers {0}")]
    Code(ResponseCode),
    #[error("its answer cannot be read")]
    Unreadable,
    #[error("does not resolve names for this machine")]
    NoRecursion,
    #[error("its answer is truncated, and there is none over TCP")]
    Truncated,
    #[error("its answer over TCP belongs to another question")]
    WrongQuestion,
}

#[derive(Debug, thiserror::Error)]
#[error("not a name: {0}")]
pub(super) struct InvalidName(#[from] ProtoError);

/// The address of each name server that was asked, with its error.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) struct ServerErrors(pub(super) Vec<(String, Arc<QueryError>)>);

impl fmt::Display for ServerErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut distinct = Vec::new();
        for line in self
            .0
            .iter()
            .map(|(server, error)| format!("{server}: {error}"))
        {
            // A server usually fails in the same way for each family and search domain.
            if !distinct.contains(&line) {
                distinct.push(line);
            }
        }
        f.write_str(&distinct.join("; "))
    }
}

impl From<ServerErrors> for ResolveError {
    fn from(errors: ServerErrors) -> ResolveError {
        ResolveError::Other(Arc::new(errors))
    }
}
