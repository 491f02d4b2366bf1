//! Errors from accessing the state file.

use std::fmt;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// Another process has the file open.
    InUse,
    /// The file has been closed.
    Closed,
    /// The file could not be read or written, for the given reason.
    Broken(String),
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::InUse => {
                "the state folder is in use by another process; stop that node first"
            }
            Self::Closed => "the executor is closed",
            Self::Broken(why) => return write!(f, "state store: {why}"),
        })
    }
}

impl std::error::Error for Error {}

macro_rules! broken_by {
    ($($error:ty),*) => {$(
        impl From<$error> for Error {
            fn from(error: $error) -> Self {
                Self::Broken(error.to_string())
            }
        }
    )*};
}

broken_by!(
    redb::TransactionError,
    redb::TableError,
    redb::StorageError,
    redb::CommitError,
    std::io::Error
);

impl From<redb::DatabaseError> for Error {
    fn from(error: redb::DatabaseError) -> Self {
        match error {
            redb::DatabaseError::DatabaseAlreadyOpen => Self::InUse,
            other => Self::Broken(other.to_string()),
        }
    }
}
