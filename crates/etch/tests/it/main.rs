//! The program's integration tests. They form one binary, so that they are linked only once.

mod ends;
mod first_hour;
mod scripts;
