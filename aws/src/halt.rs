//! Why a run ends before its task is done, and what the provider's errors mean.

use std::error::Error;
use std::fmt::{self, Display};

use aws_sdk_rds::error::{ProvideErrorMetadata, SdkError};
use pgleap_proto::{Code, Diagnostic};

pub type Result<T = ()> = std::result::Result<T, Halt>;

pub const CREDENTIALS_HINT: &str = "Give the user who runs pgleap-aws valid credentials: an instance profile, \
    the variables AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or the file that AWS_SHARED_CREDENTIALS_FILE names.";

const THROTTLING: [&str; 5] = [
    "Throttling",
    "ThrottlingException",
    "RequestThrottled",
    "RequestLimitExceeded",
    "TooManyRequestsException",
];

const BAD_CREDENTIALS: [&str; 9] = [
    "AuthFailure",
    "ExpiredToken",
    "ExpiredTokenException",
    "IncompleteSignature",
    "InvalidClientTokenId",
    "MissingAuthenticationToken",
    "RequestExpired",
    "SignatureDoesNotMatch",
    "UnrecognizedClientException",
];

#[derive(Debug)]
pub enum Halt {
    Waiting {
        message: String,
        percent: Option<u32>,
    },
    /// A call has changed something, so what the run has read is out of date.
    Acted(String),
    Call(CallError),
    Failed(Diagnostic),
}

impl Halt {
    pub fn waiting(message: impl Into<String>) -> Halt {
        Halt::Waiting { message: message.into(), percent: None }
    }

    pub fn failed(code: Code, message: impl Into<String>, hint: impl AsRef<str>) -> Halt {
        Halt::Failed(Diagnostic::new(code, message).with_hint(hint))
    }

    pub fn bad_request(field: &str) -> Halt {
        Halt::failed(
            Code::ProviderUnavailable,
            format!("request to pgleap-aws has no valid \"{field}\""),
            "Install pgleap-aws from the same release as the agent.",
        )
    }

    pub fn into_diagnostic(self) -> Diagnostic {
        match self {
            Halt::Waiting { message, .. } | Halt::Acted(message) => {
                Diagnostic::new(Code::ProviderUnavailable, message)
            }
            Halt::Call(error) => error.diagnostic(),
            Halt::Failed(diagnostic) => diagnostic,
        }
    }
}

impl From<Diagnostic> for Halt {
    fn from(diagnostic: Diagnostic) -> Halt {
        Halt::Failed(diagnostic)
    }
}

impl From<CallError> for Halt {
    fn from(error: CallError) -> Halt {
        Halt::Call(error)
    }
}

impl<E: ProvideErrorMetadata + Error + 'static> From<SdkError<E>> for Halt {
    fn from(error: SdkError<E>) -> Halt {
        Halt::Call(error.into())
    }
}

/// A call that has failed in spite of the SDK's retries.
#[derive(Debug)]
pub enum CallError {
    /// The request could not be built, for example from an invalid endpoint.
    Local(String),
    Network(String),
    Reply {
        status: u16,
        code: String,
        message: String,
    },
}

impl<E: ProvideErrorMetadata + Error + 'static> From<SdkError<E>> for CallError {
    fn from(error: SdkError<E>) -> CallError {
        match &error {
            // Otherwise the reply was damaged on its way.
            SdkError::ServiceError(reply) if !reply.raw().status().is_success() => {
                let status = reply.raw().status().as_u16();
                let code = error.code().map_or_else(|| format!("HTTP {status}"), str::to_owned);
                let message = error.message().map_or_else(|| causes(&error), str::to_owned);
                CallError::Reply { status, code, message }
            }
            SdkError::ConstructionFailure(_) => CallError::Local(causes(&error)),
            SdkError::DispatchFailure(failure) if failure.is_user() => CallError::Local(causes(&error)),
            _ => CallError::Network(causes(&error)),
        }
    }
}

impl CallError {
    /// The provider's code without the suffix that only some codes have.
    fn code(&self) -> &str {
        match self {
            CallError::Reply { code, .. } => code.trim_end_matches("Fault"),
            CallError::Local(_) | CallError::Network(_) => "",
        }
    }

    pub fn is_not_found(&self) -> bool {
        self.code().ends_with("NotFound")
    }

    pub fn is_duplicate(&self) -> bool {
        self.code().ends_with("AlreadyExists")
    }

    /// Whether the same call can succeed later without anybody's help.
    pub fn is_transient(&self) -> bool {
        let code = self.code();
        match self {
            CallError::Local(_) => false,
            CallError::Network(_) => true,
            CallError::Reply { status, .. } => {
                matches!(status, 408 | 429 | 500..)
                    || THROTTLING.contains(&code)
                    || code == "DBInstanceNotReady"
                    || (code.starts_with("InvalidDB") && code.ends_with("State"))
                    || (code.starts_with("Insufficient") && code.ends_with("Capacity"))
            }
        }
    }

    pub fn diagnostic(&self) -> Diagnostic {
        let code = self.code();
        let (ours, hint) = if BAD_CREDENTIALS.contains(&code) {
            (Code::ProviderUnavailable, CREDENTIALS_HINT)
        } else if code.is_empty() {
            (Code::ProviderUnavailable, "Check the region, and the host's route to the API of RDS.")
        } else if self.is_transient() {
            (Code::ProviderUnavailable, "Try again later.")
        } else if code.starts_with("AccessDenied") {
            (
                Code::ProviderRefused,
                "Compare the agent's IAM policy with \"snapshot-policy.json\" in the docs.",
            )
        } else if code.contains("QuotaExceeded") {
            (Code::ProviderRefused, "Delete unused resources or have the quota raised, and retry.")
        } else {
            (Code::ProviderRefused, "Remove the cause and retry, or cancel and correct the fleet file.")
        };
        Diagnostic::new(ours, self.to_string()).with_hint(hint)
    }
}

impl Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CallError::Local(cause) | CallError::Network(cause) => write!(f, "could not call AWS: {cause}"),
            CallError::Reply { code, message, .. } => {
                write!(f, "AWS answered {code}: {}", message.trim_end().trim_end_matches('.'))
            }
        }
    }
}

/// The SDK's errors say what has happened only in their sources.
pub fn causes(error: &(dyn Error + 'static)) -> String {
    let chain = std::iter::successors(Some(error), |&error| error.source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(status: u16, code: &str) -> CallError {
        CallError::Reply { status, code: code.to_owned(), message: "Its own words.".to_owned() }
    }

    #[test]
    fn only_errors_that_pass_are_transient() {
        for code in [
            "Throttling",
            "InvalidDBInstanceState",
            "InvalidDBClusterStateFault",
            "InsufficientDBInstanceCapacity",
            "InsufficientDBClusterCapacityFault",
        ] {
            assert!(reply(400, code).is_transient(), "{code}");
        }
        assert!(reply(503, "ServiceUnavailable").is_transient());
        for code in
            ["InstanceQuotaExceeded", "InvalidVPCNetworkStateFault", "InsufficientAvailableIPsInSubnetFault"]
        {
            assert!(!reply(400, code).is_transient(), "{code}");
        }
    }

    #[test]
    fn a_failure_has_the_providers_code_and_message() {
        let quota = reply(400, "SnapshotQuotaExceeded").diagnostic();
        assert!(quota.is(Code::ProviderRefused));
        assert!(quota.message.ends_with("SnapshotQuotaExceeded: Its own words"));
        assert!(reply(403, "InvalidClientTokenId").diagnostic().is(Code::ProviderUnavailable));
    }
}
