//! Stand-ins for what only Linux and Android offer. These types have no values, so their methods are never called.

use std::path::Path;
use std::time::Duration;

/// Reports of changes in directories.
#[derive(Debug)]
pub(crate) enum Notifier {}

impl Notifier {
    pub(crate) fn new() -> Option<Notifier> {
        None
    }

    pub(crate) fn watch(&self, _dir: &Path) -> Option<i32> {
        match *self {}
    }

    pub(crate) fn watch_renames(&self, _dir: &Path) -> Option<i32> {
        match *self {}
    }

    pub(crate) fn sleep(&self, _timeout: Option<Duration>) {
        match *self {}
    }

    pub(crate) fn ask_for_reports(&self, _root: &Path) {
        match *self {}
    }

    pub(crate) fn take(&self) -> Option<Vec<(i32, bool)>> {
        match *self {}
    }

    pub(crate) fn arriving(&self) -> Vec<i32> {
        match *self {}
    }

    pub(crate) fn reports_all(_dir: &Path) -> bool {
        false
    }

    pub(crate) fn wake(&self) {
        match *self {}
    }
}

/// A write to the maps of many files.
#[derive(Debug)]
pub(crate) enum Scatter {}

impl Scatter {
    pub(crate) fn works_for(_file: &std::fs::File) -> bool {
        false
    }

    pub(crate) fn new(_root: &Path) -> Option<Scatter> {
        None
    }

    pub(crate) fn write<const N: usize>(
        self,
        _maps: &[&memmap2::MmapRaw],
        _bytes: &[[u8; N]],
    ) -> Option<Scatter> {
        match self {}
    }

    pub(crate) fn is_watched(&self) -> bool {
        match *self {}
    }
}

/// A page of memory that the system clears in a forked process.
#[derive(Debug)]
pub(crate) enum WipedPage {}

impl WipedPage {
    pub(crate) fn new() -> Option<WipedPage> {
        None
    }

    pub(crate) fn is_wiped(&self) -> bool {
        match *self {}
    }
}
