//! Maps the JSON gateway's HTTP paths to gRPC methods. The paths are listed in `etch_api::methods`.

use std::collections::HashMap;

use etch_api::Method;

use crate::json::schema::Schema;

/// The JSON gateway's routes, and the schema of their messages.
pub struct Gateway {
    /// The protobuf schema of all messages.
    pub schema: Schema,
    /// All routes, in the order of `Method::ALL`.
    endpoints: Vec<Endpoint>,
    by_path: HashMap<&'static str, usize>,
}

/// One route of the JSON gateway: an HTTP path and its gRPC method.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// The HTTP path, such as `/v3/kv/range`.
    pub path: &'static str,
    /// The gRPC method that the route calls.
    pub method: Method,
    /// The index of the request's message type in the schema.
    pub input: usize,
    /// The index of the response's message type in the schema.
    pub output: usize,
    /// Whether the client sends a stream of requests.
    pub client_streams: bool,
    /// Whether the server sends a stream of responses.
    pub server_streams: bool,
}

impl Gateway {
    /// Builds a gateway with all routes of the API.
    pub fn new() -> Gateway {
        let schema = Schema::of_the_api();
        let routes = Method::ALL.iter().flat_map(|m| m.routes().iter().map(|path| (*m, *path)));
        let endpoints: Vec<Endpoint> =
            routes.map(|(method, path)| endpoint(&schema, method, path)).collect();
        let by_path = endpoints.iter().map(|e| e.path).zip(0..).collect();
        Gateway { schema, endpoints, by_path }
    }

    /// Looks up the route for an HTTP path.
    pub fn endpoint(&self, path: &str) -> Option<&Endpoint> {
        self.by_path.get(path).map(|at| &self.endpoints[*at])
    }

    /// Every route.
    pub fn endpoints(&self) -> &[Endpoint] {
        &self.endpoints
    }
}

impl Default for Gateway {
    fn default() -> Self {
        Gateway::new()
    }
}

/// Builds a route from a method's protobuf descriptor. Panics if there is no descriptor, which the
/// tests of the method table rule out.
fn endpoint(schema: &Schema, method: Method, path: &'static str) -> Endpoint {
    let mut methods = schema.methods.iter();
    let described = methods
        .find(|m| m.service == method.service() && m.name == method.name())
        .unwrap_or_else(|| panic!("{path}: there is no {}", method.path()));
    Endpoint {
        path,
        method,
        input: described.input,
        output: described.output,
        client_streams: described.client_streams,
        server_streams: described.server_streams,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_lead_to_their_methods() {
        let gateway = Gateway::new();
        let second = gateway.endpoint("/v3/kv/lease/revoke").expect("is there");
        assert_eq!(second.method, Method::LeaseRevoke);
        let watch = gateway.endpoint("/v3/watch").expect("is there");
        assert!(watch.client_streams && watch.server_streams);
        assert!(gateway.endpoint("/v3/nothing").is_none());
    }
}
