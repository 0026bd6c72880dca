//! The commands of svcnet and kubectl, as users type them.

mod commands;
mod connectivity;
mod helm;
mod images;
mod input_files;
mod kubectl;
mod lab;
mod look;
mod pod_run;
mod refusals;
mod settings;
mod tour;
mod why;
