//! Applies the files of a server's manifests folder.
