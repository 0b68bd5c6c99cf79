//! Client errors.

pub type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The API server returned an error Status.
    #[error(transparent)]
    Api(#[from] api::Error),
    /// No API server could be reached, or the connection broke; whether a write took effect is unknown.
    #[error("API server not reached: {0}")]
    Transport(String),
    /// The API server's response could not be decoded. The cause is in the message, since Events and conditions show
    /// only that.
    #[error("answer of the API server not understood: {0}")]
    Decode(api::codec::Error),
}

impl From<api::codec::Error> for Error {
    fn from(error: api::codec::Error) -> Self {
        Self::Decode(error)
    }
}

impl Error {
    fn api(&self) -> Option<&api::Error> {
        match self {
            Self::Api(error) => Some(error),
            Self::Transport(_) | Self::Decode(_) => None,
        }
    }

    pub fn is_not_found(&self) -> bool {
        self.api().is_some_and(api::Error::is_not_found)
    }

    /// The resource is served but has no object of that name. [`Error::is_not_found`] is also true when the resource is
    /// not served, as can happen temporarily with a CRD, which proves nothing about objects.
    pub fn is_object_not_found(&self) -> bool {
        let details = self.api().and_then(|error| error.details.as_ref());
        self.is_not_found()
            && details.is_some_and(|details| details.name.as_deref().is_some_and(|name| !name.is_empty()))
    }

    /// The object changed since it was read, or a precondition does not hold.
    pub fn is_conflict(&self) -> bool {
        self.api().is_some_and(api::Error::is_conflict)
    }

    pub fn is_already_exists(&self) -> bool {
        self.api().is_some_and(api::Error::is_already_exists)
    }

    pub fn is_invalid(&self) -> bool {
        self.api().is_some_and(|error| error.reason == "Invalid")
    }

    pub fn is_forbidden(&self) -> bool {
        self.api().is_some_and(|error| error.reason == "Forbidden")
    }

    /// The requested revision is compacted: list again.
    pub(crate) fn is_expired(&self) -> bool {
        self.api().is_some_and(|error| error.code == 410)
    }

    /// The API server did not reach the requested revision in time.
    pub(crate) fn is_future_revision(&self) -> bool {
        self.has_cause("ResourceVersionTooLarge")
    }

    /// The namespace is being deleted, so nothing can be created in it.
    pub fn is_namespace_terminating(&self) -> bool {
        self.has_cause("NamespaceTerminating")
    }

    fn has_cause(&self, reason: &str) -> bool {
        let details = self.api().and_then(|error| error.details.as_ref());
        let mut causes = details
            .and_then(|details| details.causes.as_ref())
            .into_iter()
            .flatten();
        causes.any(|cause| cause.reason.as_deref() == Some(reason))
    }

    /// The API read with [`crate::Client::read`] is not served, or its server is unavailable.
    pub fn is_not_served(&self) -> bool {
        self.api()
            .is_some_and(|error| error.code == 503 || (error.code == 404 && error.details.is_none()))
    }

    /// The API server is unreachable, starting, without a leader or overloaded, so a retry may succeed.
    pub fn is_transient(&self) -> bool {
        self.is_transport() || self.api().is_some_and(|error| matches!(error.code, 429 | 503 | 504))
    }

    pub fn is_transport(&self) -> bool {
        matches!(self, Self::Transport(_))
    }
}

impl From<tonic::Status> for Error {
    fn from(status: tonic::Status) -> Self {
        if !status.details().is_empty() {
            match api::Error::decode(status.details()) {
                Ok(error) => return Self::Api(error),
                Err(error) => return Self::Decode(error),
            }
        }
        Self::Transport(format!("{:?}: {}", status.code(), status.message()))
    }
}
