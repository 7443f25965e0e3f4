//! Records that are sent at a later time.
