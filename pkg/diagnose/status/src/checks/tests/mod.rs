//! Each test changes one thing in a working cluster, and compares all findings.

mod addresses;
mod api_address;
mod attachments;
mod certificates;
mod claims;
mod hosts;
mod nodes;
mod output;
mod policies;
mod ports;
mod routes;
mod versions;
mod volumes;
mod world;
