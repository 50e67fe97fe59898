//! Reading an `smb.conf` through testparm.

use samba::config::{ConfigError, Problem, SambaConfig};
use statedb::ShareName;
use tempfile::TempDir;

use crate::prelude::*;

#[test(Samba)]
fn sound_configuration_is_read() {
    let site = SambaSite::new(samba()).unwrap();
    let smbd = site.smbd("not started", SmbdOptions::default()).unwrap();
    let config = SambaConfig::read(site.tools().testparm(), &smbd.config_file()).unwrap();
    assert_eq!(config.lock_directory, smbd.lock_dir());
    let share = config.section_of(&ShareName::new("SHARE")).expect("it has one");
    assert_eq!((&share.path, &share.problems), (&site.share_dir(), &vec![]));
    assert_eq!(config.section_of(&ShareName::new("another")), None);
}

/// Returns the problems in the `smb.conf` section that defines this share.
fn wrong_options(config: &SambaConfig, share: &str) -> Vec<String> {
    let section = config.section_of(&ShareName::new(share)).expect("there is a section for every name");
    section.problems.iter().map(Problem::to_string).collect()
}

#[test(Samba)]
fn each_share_has_the_problems_of_the_section_that_makes_it() {
    let tools = samba();
    let directory = TempDir::new().unwrap();
    let conf = directory.path().join("smb.conf");
    let usershares = directory.path().join("usershares");
    fs::create_dir(&usershares).unwrap();
    fs::write(usershares.join("of ann"), "#VERSION 2\n").unwrap();
    let text = format!(
        "[global]\n\
         usershare path = {}\nusershare max shares = 1\nusershare template share = template\n\
         [good]\npath = /\n[bad]\npath = /tmp\ndurable handles = no\nkernel share modes = yes\n\
         [macs]\npath = /tmp\nvfs objects = fruit streams_xattr\nfruit:time machine = True\n\
         kernel oplocks = yes\n\
         [template]\npath = /\ndurable handles = no\n[homes]\nkernel oplocks = yes\n\
         [printer]\npath = /tmp\nprintable = yes\n",
        usershares.display()
    );
    fs::write(&conf, text).unwrap();
    let config = SambaConfig::read(tools.testparm(), &conf).unwrap();
    assert_eq!(wrong_options(&config, "good"), [""; 0]);
    assert_eq!(wrong_options(&config, "macs"), [""; 0], "the module sets the option");
    assert_eq!(
        wrong_options(&config, "Bad"),
        [
            "[bad] has \"kernel share modes = Yes\", with which Samba grants no durable handle; without it, \
             the file system no longer enforces the share modes of SMB clients",
            "[bad] has \"durable handles = No\"; set \"durable handles = yes\"",
        ]
    );
    let of_template = "[template] has \"durable handles = No\"; set \"durable handles = yes\"";
    assert_eq!(wrong_options(&config, "of Ann"), [of_template]);
    let of_homes = "[homes] has \"kernel oplocks = Yes\", with which Samba grants no durable handle; without \
                    it, local programs and NFS clients no longer make SMB clients write back their caches";
    assert_eq!(wrong_options(&config, "ann"), [of_homes]);
    assert!(config.shares.iter().all(|share| share.name.as_str() != "printer"));
}

#[test(Samba)]
fn missing_configuration_is_an_error() {
    let tools = samba();
    let error = SambaConfig::read(tools.testparm(), Path::new("/nonexistent/smb.conf")).unwrap_err();
    assert!(matches!(error, ConfigError::Testparm(_)), "{error}");
}

/// With persistent handles, Samba 4.25 stores its records in another format.
#[test(SambaVersion("4.25"))]
fn sambas_option_for_persistent_handles_is_reported_as_a_problem() {
    let tools = samba();
    let directory = TempDir::new().unwrap();
    let conf = directory.path().join("smb.conf");
    fs::write(&conf, "[global]\npersistent handles = yes\n").unwrap();
    let error = SambaConfig::read(tools.testparm(), &conf).unwrap_err().to_string();
    assert!(error.contains("[global] has \"persistent handles = Yes\"; set"), "{error}");
}
