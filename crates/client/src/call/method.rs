//! A call's method, and whether it can be retried when its outcome is unknown.

use etch_api::Method;

/// A gRPC method, and whether this call of the method is safe to retry.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Call {
    pub method: Method,
    pub is_repeatable: bool,
}

impl Call {
    /// A read-only transaction. Unlike Go's client, we retry it.
    pub const TXN_READ: Call = Call { method: Method::Txn, is_repeatable: true };

    /// Returns the method's name, such as `KV/Put`, for spans and metrics.
    pub fn name(self) -> &'static str {
        name(self.method)
    }
}

impl From<Method> for Call {
    fn from(method: Method) -> Call {
        Call { method, is_repeatable: method.is_repeatable() }
    }
}

/// Returns the method's name, such as `KV/Put`, for spans and metrics.
pub(crate) fn name(method: Method) -> &'static str {
    method.path().trim_start_matches("/etcdserverpb.")
}
