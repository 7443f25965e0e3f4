//! An ext4 file system with a journal, in a file on a loop device. The file systems of many virtual machines have no
//! journal, and most others have one, which changes the cost of a sync.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::machine;

/// The names of the workloads and figures on the image begin with this.
pub const PREFIX: &str = "image-";
/// The file is sparse. Some peers allocate gigabytes.
const BYTES: u64 = 12 << 30;

/// A mounted image. Dropping it unmounts and deletes it.
pub struct Image {
    /// This directory was made for the image and its mount point.
    dir: PathBuf,
    mount_point: PathBuf,
    is_mounted: bool,
}

impl Image {
    pub fn mount(home: &Path) -> Result<Image, String> {
        let dir = home.join(format!("logstead-image-{}", std::process::id()));
        std::fs::create_dir(&dir).map_err(|why| format!("{}: {why}", dir.display()))?;
        let file = dir.join("ext4");
        let mut image = Image { mount_point: dir.join("mounted"), dir, is_mounted: false };
        std::fs::create_dir(&image.mount_point).unwrap();
        File::create(&file).unwrap().set_len(BYTES).unwrap();
        // Otherwise the kernel would initialize the tables and the journal during the measurement.
        let eager = "lazy_itable_init=0,lazy_journal_init=0";
        run(Command::new("mkfs.ext4")
            .args(["-q", "-b", "4096", "-O", "has_journal", "-E", eager])
            .arg(&file))?;
        run(Command::new("mount").args(["-o", "loop"]).arg(&file).arg(&image.mount_point))?;
        image.is_mounted = true;
        eprintln!(
            "{} is {}. If you interrupt the run, unmount it and delete {}.",
            image.mount_point.display(),
            machine::file_system(&image.mount_point),
            image.dir.display(),
        );
        Ok(image)
    }

    pub fn mount_point(&self) -> &Path {
        &self.mount_point
    }

    fn remove(&self) -> Result<(), String> {
        if self.is_mounted {
            run(Command::new("umount").arg(&self.mount_point))?;
        }
        std::fs::remove_dir_all(&self.dir).map_err(|why| why.to_string())
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        if let Err(why) = self.remove() {
            eprintln!("{} is left behind: {why}", self.dir.display());
        }
    }
}

fn run(command: &mut Command) -> Result<(), String> {
    let why = match command.status() {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => status.to_string(),
        Err(why) => why.to_string(),
    };
    Err(format!("{command:?} has failed ({why}); --ext4-image needs root, e2fsprogs and a loop device"))
}
