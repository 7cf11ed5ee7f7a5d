//! The JSON form of the API, compatible with grpc-gateway: routes, conversion between JSON and
//! protobuf, error bodies and the OpenAPI document. This module does no I/O.

mod number;
mod openapi;
mod read;
mod routes;
mod scan;
mod schema;
mod text;
mod token;
mod write;

pub use openapi::document;
pub use read::to_wire;
pub use routes::{Endpoint, Gateway};
pub use scan::{SyntaxError, Values};
pub use schema::Schema;
pub use token::{Position, ReadError};
pub use write::{Spaces, WriteError, error, error_line, http_status, result_line, to_json};
