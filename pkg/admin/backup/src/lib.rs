//! Writes and restores the backup of a server.
