//! Real container runtimes on a lab node: containerd through its CRI and with `ctr`, podman, and chains with
//! the reference plugins. Only `test/runtimes/run` runs these tests; it installs what they need.

mod chains;
mod containerd;
mod cri;
mod ctr;
mod image;
mod images;
mod kubelet;
mod lab_images;
mod messages;
mod podman;
mod site;
