//! A continuous copy of a store in another place.
