//! Finds the usual mistakes for which PostgreSQL 9.6 rejects a file, because that version cannot list them.

use std::net::IpAddr;

use super::ranges::{range, width, word};
use super::tokens::{self, Line};

const MAJOR: u32 = 9;

/// These are valid in every type of line (hba.c, `parse_hba_line`).
const METHODS: [&str; 8] = ["ident", "ldap", "md5", "pam", "password", "radius", "reject", "trust"];

/// hba.c, `parse_hba_auth_opt`.
const OPTIONS: &str = "clientcert compat_realm include_realm krb_realm ldapbasedn ldapbinddn ldapbindpasswd ldapport \
    ldapprefix ldapsearchattribute ldapserver ldapsuffix ldaptls ldapurl map pam_use_hostname pamservice \
    radiusidentifier radiusport radiussecret radiusserver upn_username";

/// One message for each invalid line. `ssl` is the server's setting.
pub fn errors_before_10(text: &str, ssl: bool) -> Vec<String> {
    let error = |line: &Line| Some(format!("line {}: {}", line.number, check(line, ssl).err()?));
    tokens::lines(text, MAJOR).iter().filter_map(error).collect()
}

fn check(line: &Line, ssl: bool) -> Result<(), String> {
    let kind = match line.fields.first().map(Vec::as_slice) {
        Some([kind]) => kind.text.as_str(),
        _ => "",
    };
    let (behind, own_methods) = match kind {
        "local" => (Some(line.rest.as_str()), &["peer"][..]),
        "host" | "hostnossl" => (behind_address(&line.rest), &["gss"][..]),
        "hostssl" if ssl => (behind_address(&line.rest), &["cert", "gss"][..]),
        "hostssl" => return Err("hostssl requires SSL to be turned on".to_owned()),
        _ => return Err("invalid connection type".to_owned()),
    };
    let words = tokens::names(behind.ok_or("invalid address, or no authentication method")?, MAJOR);
    let (method, options) = words.split_first().ok_or("no authentication method")?;
    let method = method.text.as_str();
    if !METHODS.contains(&method) && !own_methods.contains(&method) {
        return Err(format!("invalid authentication method \"{method}\""));
    }
    // The message does not quote the option, which may contain a secret.
    let is_known = |(name, _): (&str, &str)| OPTIONS.split(' ').any(|known| known == name);
    if !options.iter().all(|option| option.text.split_once('=').is_some_and(is_known)) {
        return Err("invalid authentication option".to_owned());
    }
    Ok(())
}

/// The text after a valid range, host name or keyword.
fn behind_address(rest: &str) -> Option<&str> {
    if let Some((net, bits, behind)) = range(rest) {
        return (bits <= width(net)).then_some(behind);
    }
    let (name, behind) = word(rest)?;
    (!name.contains('/') && name.parse::<IpAddr>().is_err()).then_some(behind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_later_versions_and_typing_errors_are_found() {
        for (line, is_valid) in [
            ("local all all peer map=ops # comment", true),
            ("host replication a,b 10.0.0.0 255.0.0.0 md5", true),
            ("host all all .example.com ldap ldapserver=x ldapbasedn=\"dc=a, dc=b\"", true),
            ("host all all ::1/128 scram-sha-256", false),
            ("host all all 10.0.0.0/33 md5", false),
            ("host all all 10.0.0.1 md5", false),
            ("host all all all peer", false),
            ("host all all all radius radiusservers=x", false),
            ("hostssl all all all md5", false),
            ("include other.conf", false),
            ("local all all", false),
        ] {
            assert_eq!(errors_before_10(line, false).is_empty(), is_valid, "{line}");
        }
    }
}
