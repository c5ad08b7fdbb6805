//! `pgleap members`: shows and changes the group of coordinators.

use clap::{Args, Subcommand};
use pgleap_proto::Code;
use pgleap_proto::fleet::CoordinatorStatus;
use pgleap_proto::raft::{
    AddRequest, ChangeReply, ListReply, ListRequest, MemberStatus, RemoveRequest, TransferRequest,
};

use super::client::request_id;
use super::output::{Out, Tone};
use super::{Connection, Outcome, format};

/// A member counts as unreachable after this long without contact.
const CONTACT_TIMEOUT_SECONDS: f64 = 2.0;

#[derive(Debug, Args)]
pub struct Members {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the members, the Raft leader and each member's progress; any member can respond
    List,
    /// Register a new member. Then start it on its host: pgleap serve --member N --join HOST:PORT
    Add {
        /// Member number; must not be in use
        #[arg(long)]
        member: u64,
        /// Address at which other members and the command line will reach the new member
        #[arg(long, value_name = "HOST:PORT")]
        address: String,
    },
    /// Remove a member. It can never rejoin with the same data directory
    Remove {
        /// Member number
        #[arg(long)]
        member: u64,
    },
    /// Transfer leadership to another member, for example before maintenance on the leader's host
    Transfer {
        /// Member number of the new leader
        #[arg(long)]
        to: u64,
    },
}

impl Members {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let mut client = connection.members().await?;
        let (reply, next) = match self.command.unwrap_or(Command::List) {
            Command::List => return list(connection, out).await,
            Command::Add { member, address } => {
                let next = format!(
                    "next, on its host: pgleap serve --member {member} --advertise {address} --join {}",
                    connection.coordinators()
                );
                let request = AddRequest { member, address, request_id: request_id() };
                (client.add(request).await?.into_inner(), next)
            }
            Command::Remove { member } => {
                let request = RemoveRequest { member, request_id: request_id() };
                let next = format!("member {member} was removed; stop it and empty its data directory");
                (client.remove(request).await?.into_inner(), next)
            }
            Command::Transfer { to } => {
                let request = TransferRequest { to, request_id: request_id() };
                (client.transfer(request).await?.into_inner(), format!("member {to} is the leader"))
            }
        };
        print_members(out, &reply)?;
        out.notice(&next);
        Ok(())
    }
}

async fn list(connection: &Connection, out: &mut Out) -> Outcome {
    let mut reply = connection.members().await?.list(ListRequest {}).await?.into_inner();
    // The leader knows the progress of every member. If it is unreachable, show the first reply.
    if reply.leader != reply.member
        && !reply.leader_address.is_empty()
        && let Ok(mut leader) = connection.member_at(&reply.leader_address).await
        && let Ok(leader_reply) = leader.list(ListRequest {}).await
    {
        reply = leader_reply.into_inner();
    }
    if out.json {
        return Ok(out.value(&reply)?);
    }
    let text = render(out, &reply);
    Ok(out.line(&text)?)
}

fn print_members(out: &mut Out, reply: &ChangeReply) -> std::io::Result<()> {
    if out.json {
        return out.value(reply);
    }
    for member in &reply.members {
        let role = match (member.voter, member.identity.is_empty()) {
            (true, _) => "voter",
            (false, true) => "added",
            (false, false) => "learner",
        };
        out.line(&format!("{:<4} {role:<8} {}", member.id, member.address))?;
    }
    Ok(())
}

fn render(out: &Out, reply: &ListReply) -> String {
    let mut lines: Vec<String> = reply.members.iter().map(|member| line(out, member)).collect();
    let voters = reply.members.iter().filter(|m| matches!(m.role.as_str(), "leader" | "voter")).count();
    lines.push(match reply.leader {
        0 => out.paint(
            Tone::Bad,
            "no leader: a majority of the voters must be running and reach each other; no new work is started",
        ),
        leader => format!("member {leader} is the leader in term {}", reply.term),
    });
    if voters > 1 && voters % 2 == 0 {
        lines.push(Code::EvenVoters.annotate(format!(
            "{voters} voters tolerate no more failures than {}; add a member",
            voters - 1
        )));
    }
    lines.join("\n")
}

fn line(out: &Out, member: &MemberStatus) -> String {
    let contact = match member.seconds_since_contact {
        ..0.0 => String::new(),
        seconds if seconds < CONTACT_TIMEOUT_SECONDS => "in contact".to_owned(),
        seconds => out.paint(
            Tone::Warn,
            &Code::MemberUnreachable.annotate(format!("no contact for {}", format::seconds(seconds))),
        ),
    };
    let matched = if member.matched > 0 { format!("entry {}", member.matched) } else { String::new() };
    let mut line =
        format!("{:<4} {:<8} {:<22} {matched:<12} {contact}", member.id, member.role, member.address);
    if !member.problem.is_empty() {
        line.push_str(&format!("\n     {}", out.paint(Tone::Warn, &member.problem)));
    }
    line.trim_end().to_owned()
}

/// The line about the coordinators in `status`. `None` if there is only one.
pub(super) fn summary(out: &Out, status: Option<&CoordinatorStatus>) -> Option<String> {
    let status = status.filter(|status| status.members.len() > 1)?;
    let others = status.members.iter().filter(|member| member.id != status.leader);
    let others: Vec<String> = others
        .map(|member| match member.seconds_since_contact {
            seconds if (0.0..CONTACT_TIMEOUT_SECONDS).contains(&seconds) => {
                format!("{} {}", member.id, member.role)
            }
            ..0.0 => out.paint(Tone::Warn, &format!("{} {} (never in contact)", member.id, member.role)),
            seconds => {
                out.paint(Tone::Warn, &format!("{} (no contact for {})", member.id, format::seconds(seconds)))
            }
        })
        .collect();
    Some(format!("coordinators: {} leader (term {}), {}", status.leader, status.term, others.join(", ")))
}
