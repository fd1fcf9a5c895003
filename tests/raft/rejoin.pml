/*
 * A model of voting, data loss, rejoining and membership in raft/, for Spin. test_model.py runs it and sets its bounds.
 * With the same -D options, `spin -t rejoin.pml` prints the steps of a counterexample.
 *
 * It asserts that a term has one leader, that a leader has every entry committed in an earlier term, and that all
 * committed entries lie on one log.
 *
 * All entries form one tree, and a log is the number of its last entry. Entry 0 is the empty log. Sets of members are
 * bit masks. Any step may be delayed for ever, which covers crashes, partitions and every timeout.
 *
 * A vote request stays in flight, and a vote or an acknowledgement may be counted long after its sender has lost its
 * disk. Appends and status queries arrive at once or never. Pre-votes only prevent elections, and are left out. So are
 * unsynced writes, and the time for which a single configured member listens before it starts a cluster.
 *
 * Bounds:
 *   N                   nodes, at most 5. Node 0 leads term 1, and all nodes have its first entry
 *   VOTERS, MEMBERS     the membership at that time. At least two voters remain, because one would be a quorum
 *   GROWN               1 if each node's configured peers are itself and the lower nodes; otherwise itself and VOTERS
 *   TERMS               the highest term
 *   WRITES, CHANGES     commands and membership changes, besides the entry with which a leader begins its term
 *   LOSSES, KINDS       how often data is lost, and which
 *   CANDIDATES, VICTIMS the nodes that may campaign, and that may lose data
 *   WIPES_FOUNDER       1 if a node whose only configured peer is itself may lose its whole disk
 *
 * Rules. Release 0.4.0 has none of them:
 *   FENCE               a member that reports its status ignores the vote requests that are in flight
 *   STORED_VOTERS       the voters are stored outside the log
 *   REPORTED_VOTERS     a rejoining member needs a majority of the newest reported log's voters, or all its members
 *   EARLY_VOTERS        among so many voters, a rejoining member votes for a log that the reports show to be complete
 *   KNOWN_END           a member that lost only its vote or its snapshot knows where its log ended
 */

#define DISK 1
#define LOG 2
#define VOTE 4
#define SNAPSHOT 8

#define FOLLOWER 0
#define CANDIDATE 1
#define LEADER 2

#define ENTRIES (1 + TERMS + WRITES + CHANGES)
#define BIT(n) (1 << (n))
#define HAS(set, n) (((set) >> (n)) & 1)
#define SIZE(set) size[set]
#define IS_QUORUM(set, all) (2 * SIZE((set) & (all)) > SIZE(all))
#define MAX(a, b) ((a) > (b) -> (a) : (b))

/* By entry */
byte term_of[ENTRIES];
byte prefix[ENTRIES];  /* the set of this entry and those before it */
byte voters[ENTRIES];
byte members[ENTRIES];
byte version[ENTRIES];
byte acks[ENTRIES];    /* the members that its leader counts */

/* By node */
byte term[N];
byte log[N];
byte stored[N];    /* the entry whose voters are stored outside the log, or 0 */
byte known_end[N]; /* the end of the log before the loss, or 0 if that is unknown */
byte requests[N];  /* a candidate's requests in flight, by receiver */
byte votes[N];
byte commit[N];    /* a leader's last committed entry of its own term, or 0 */
byte reported[N];  /* the peers that have reported their status to a rejoining member */
byte intact[N];
byte not_empty[N];
byte highest_term[N];
byte newest[N];    /* the most up-to-date log of an intact peer */
byte role[N];
bool has_voted[N];
bool lacks_term[N];
bool is_rejoining[N];

byte entries = 2;
byte committed = 3; /* the entries that a leader has committed in its own term */
byte led_terms = 2;
byte writes, changes, losses;
hidden byte size[32];
hidden byte k;

#define CONTAINS(last, e) HAS(prefix[last], e)
/* The entries of one term are numbered in the order of their indices. */
#define POSITION(e) (term_of[e] * ENTRIES + (e))

/* The conditions of raft/log_statuses.py and raft/rejoin.py, as the node `me` sees them. */
#define PEERS (GROWN -> BIT(me + 1) - 1 : VOTERS | BIT(me))
#define LOG_VOTERS (log[me] -> voters[log[me]] : PEERS)
#define OWN_VOTERS (STORED_VOTERS && stored[me] -> voters[stored[me]] : LOG_VOTERS)
#define NEWEST_VOTERS (REPORTED_VOTERS -> voters[newest[me]] : 0)
#define OTHERS(set) ((set) & ~BIT(me))
#define HAVE_REPORTED(set) (!(OTHERS(set) & ~reported[me]))
#define COVERS(set) (!OTHERS(set) || 2 * SIZE(intact[me] & (set)) > SIZE(OTHERS(set)))
#define COVERS_EVERY_QUORUM (COVERS(OWN_VOTERS) && COVERS(NEWEST_VOTERS))
#define ALL_HAVE_REPORTED HAVE_REPORTED(OWN_VOTERS | members[newest[me]])
#define HAS_SAME_VOTERS \
    (stored[me] && version[stored[me]] == version[newest[me]] && voters[stored[me]] == voters[newest[me]])

#define HAS_MAJORITY (!NEWEST_VOTERS || IS_QUORUM(intact[me], NEWEST_VOTERS))
#define KNOWS_TERM (ALL_HAVE_REPORTED -> COVERS_EVERY_QUORUM || known_end[me] : COVERS_EVERY_QUORUM && HAS_MAJORITY)
#define IS_FIRST_START \
    (!log[me] && !((OWN_VOTERS | NEWEST_VOTERS) & ~PEERS) && HAVE_REPORTED(PEERS) && !(not_empty[me] & PEERS))
#define TRUSTS_NEWEST \
    (SIZE(voters[newest[me]]) <= EARLY_VOTERS && COVERS_EVERY_QUORUM && (ALL_HAVE_REPORTED || HAS_SAME_VOTERS))
#define REACHES(n, e) ((e) && POSITION(log[n]) >= POSITION(e))
#define MAY_VOTE_FOR(c) \
    (!is_rejoining[me] || (!lacks_term[me] && (REACHES(c, known_end[me]) || (TRUSTS_NEWEST && REACHES(c, newest[me])))))

/* Raft */

inline step_down() {
    for (k : 1 .. ENTRIES - 1) {
        acks[k] = (role[me] == LEADER && term_of[k] == term[me] -> 0 : acks[k])
    }
    role[me] = FOLLOWER;
    requests[me] = 0;
    votes[me] = 0;
    commit[me] = 0
}

inline see_term_of(peer) {
    if
    :: term[peer] > term[me] -> step_down(); term[me] = term[peer]; has_voted[me] = 0
    :: else
    fi
}

inline store_voters() {
    if
    :: !is_rejoining[me] || (stored[me] && version[log[me]] >= version[stored[me]]) -> stored[me] = log[me]
    :: else
    fi
}

/* Append an entry, which toggles these voters and these members. */
inline append(voter, member) {
    term_of[entries] = term[me];
    prefix[entries] = prefix[log[me]] | BIT(entries);
    voters[entries] = LOG_VOTERS ^ (voter);
    members[entries] = (log[me] -> members[log[me]] : PEERS) ^ (member);
    version[entries] = version[log[me]] + (voter || member);
    changes = changes + (voter || member);
    printf("node %d appends entry %d with the voters %d\n", me, entries, voters[entries]);
    log[me] = entries;
    entries++;
    store_voters()
}

inline campaign() {
    printf("node %d campaigns in term %d\n", me, term[me] + 1);
    step_down();
    term[me]++;
    role[me] = CANDIDATE;
    has_voted[me] = 1;
    votes[me] = BIT(me);
    requests[me] = OTHERS(LOG_VOTERS)
}

inline vote(c) {
    printf("node %d receives the request of %d\n", me, c);
    requests[c] = OTHERS(requests[c]);
    see_term_of(c);
    if
    :: term[me] == term[c] && !has_voted[me] && POSITION(log[c]) >= POSITION(log[me]) ->
        has_voted[me] = 1;
        votes[c] = votes[c] | BIT(me)
    :: else
    fi
}

inline win() {
    printf("node %d wins\n", me);
    assert(!HAS(led_terms, term[me]));
    for (k : 1 .. ENTRIES - 1) {
        assert(!HAS(committed, k) || term_of[k] > term[me] || CONTAINS(log[me], k))
    }
    led_terms = led_terms | BIT(term[me]);
    step_down();
    role[me] = LEADER;
    append(0, 0)
}

inline commit_entry(e) {
    printf("node %d commits entry %d\n", me, e);
    for (k : 1 .. ENTRIES - 1) {
        assert(!HAS(committed, k) || CONTAINS(e, k) || CONTAINS(k, e));
        assert(term_of[k] <= term[me] || CONTAINS(k, e));
        acks[k] = (term_of[k] == term[me] && k <= e -> 0 : acks[k])
    }
    committed = committed | BIT(e);
    commit[me] = e
}

/* Over a new link, a leader forgets what the member's previous process acknowledged. */
inline acknowledge(l) {
    for (k : commit[l] + 1 .. ENTRIES - 1) {
        if
        :: role[l] == LEADER && term_of[k] == term[l] ->
            acks[k] = OTHERS(acks[k]) | (CONTAINS(log[me], k) << me)
        :: else
        fi
    }
}

/* Receive the next entry of a leader's log, or a heartbeat if there is none. */
inline follow(l) {
    printf("node %d follows %d\n", me, l);
    see_term_of(l);
    step_down();
    for (k : 1 .. ENTRIES - 1) {
        if
        :: CONTAINS(log[l], k) && !CONTAINS(log[me], k) -> log[me] = k; break
        :: else
        fi
    }
    store_voters();
    acknowledge(l);
    if
    :: is_rejoining[me] && commit[l] && CONTAINS(log[me], commit[l]) -> finish_rejoin()
    :: else
    fi
}

/* Data loss and rejoining */

inline forget_reports() {
    reported[me] = 0;
    intact[me] = 0;
    not_empty[me] = 0;
    highest_term[me] = 0;
    newest[me] = 0
}

inline drop_requests_to(receiver) {
    for (k : 0 .. N - 1) {
        requests[k] = requests[k] & ~BIT(receiver)
    }
}

inline lose(kind) {
    printf("node %d loses data of kind %d\n", me, kind);
    losses++;
    step_down();
    forget_reports();
    drop_requests_to(me);
    if
    :: !KNOWN_END || kind == DISK || kind == LOG || (is_rejoining[me] && !known_end[me]) -> known_end[me] = 0
    :: else -> known_end[me] = (POSITION(log[me]) > POSITION(known_end[me]) -> log[me] : known_end[me])
    fi;
    if
    :: kind == DISK || kind == VOTE -> lacks_term[me] = 1; term[me] = 0; has_voted[me] = 0
    :: else
    fi;
    log[me] = (KNOWN_END && kind == VOTE -> log[me] : 0);
    stored[me] = (kind == DISK -> 0 : stored[me]);
    is_rejoining[me] = 1
}

#define KNOWN_TERM(n) MAX(term[n], term_of[known_end[n]])

inline query(p) {
    printf("node %d queries %d\n", me, p);
    acknowledge(p);
    if
    :: FENCE && !HAS(reported[me], p) -> drop_requests_to(p)
    :: else
    fi;
    reported[me] = reported[me] | BIT(p);
    not_empty[me] = not_empty[me] | ((log[p] > 0) << p);
    highest_term[me] = (lacks_term[me] -> MAX(highest_term[me], KNOWN_TERM(p)) : 0);
    if
    :: !is_rejoining[p] ->
        intact[me] = intact[me] | BIT(p);
        newest[me] = (POSITION(log[p]) > POSITION(newest[me]) -> log[p] : newest[me])
    :: else
    fi;
    if
    :: lacks_term[me] && KNOWS_TERM -> forfeit_votes()
    :: else
    fi;
    if
    :: !lacks_term[me] && REACHES(me, known_end[me]) -> finish_rejoin()
    :: else
    fi
}

inline forfeit_votes() {
    printf("node %d stores its term\n", me);
    term[me] = MAX(KNOWN_TERM(me), highest_term[me]);
    highest_term[me] = 0;
    has_voted[me] = 1;
    lacks_term[me] = 0
}

inline finish_rejoin() {
    forfeit_votes();
    forget_reports();
    is_rejoining[me] = 0;
    known_end[me] = 0;
    store_voters()
}

/* Steps */

#define LEADS (role[me] == LEADER)
#define MAY_CHANGE(p) (LEADS && p != me && changes < CHANGES && commit[me] && version[commit[me]] == version[log[me]])
#define MAY_LOSE(kind) (losses < LOSSES && HAS(VICTIMS, me) && (KINDS & kind))

#define STEPS_WITH(p) \
    :: d_step { HAS(requests[p], me) && MAY_VOTE_FOR(p) -> vote(p) } \
    :: d_step { p != me && role[p] == LEADER && HAS(members[log[p]], me) && !lacks_term[me] \
                && (term[p] > term[me] \
                    || (term[p] == term[me] && (log[me] != log[p] || is_rejoining[me]))) -> follow(p) } \
    :: d_step { p != me && is_rejoining[me] -> query(p) } \
    :: d_step { MAY_CHANGE(p) && !HAS(members[log[me]], p) -> append(0, BIT(p)) } \
    :: d_step { MAY_CHANGE(p) && HAS(members[log[me]] & ~voters[log[me]], p) -> append(BIT(p), 0) } \
    :: d_step { MAY_CHANGE(p) && HAS(voters[log[me]], p) && SIZE(voters[log[me]]) > 2 -> append(BIT(p), BIT(p)) }

#define COMMIT(e) \
    :: d_step { LEADS && e < entries && e > commit[me] && term_of[e] == term[me] \
                && IS_QUORUM(acks[e] | BIT(me), voters[log[me]]) -> commit_entry(e) }

proctype node(byte me) {
end:
    do
    :: d_step { HAS(CANDIDATES & LOG_VOTERS, me) && !is_rejoining[me] && term[me] < TERMS -> campaign() }
    :: d_step { role[me] == CANDIDATE && IS_QUORUM(votes[me], LOG_VOTERS) -> win() }
    :: d_step { LEADS && writes < WRITES -> writes++; append(0, 0) }
    COMMIT(2) COMMIT(3) COMMIT(4) COMMIT(5) COMMIT(6) COMMIT(7)
    :: d_step { MAY_LOSE(DISK) && (OTHERS(PEERS) || WIPES_FOUNDER) -> lose(DISK) }
    :: d_step { MAY_LOSE(LOG) -> lose(LOG) }
    :: d_step { MAY_LOSE(VOTE) -> lose(VOTE) }
    :: d_step { MAY_LOSE(SNAPSHOT) -> lose(SNAPSHOT) }
    :: d_step { is_rejoining[me] && IS_FIRST_START -> finish_rejoin() }
    STEPS_WITH(0)
    STEPS_WITH(1)
#if N > 2
    STEPS_WITH(2)
#endif
#if N > 3
    STEPS_WITH(3)
#endif
#if N > 4
    STEPS_WITH(4)
#endif
    od
}

init {
    byte n;
    atomic {
        assert(ENTRIES <= 8);
        for (n : 1 .. BIT(N) - 1) {
            size[n] = size[n >> 1] + (n & 1)
        }
        prefix[0] = 1;
        prefix[1] = 3;
        term_of[1] = 1;
        voters[1] = VOTERS;
        members[1] = MEMBERS;
        role[0] = LEADER;
        commit[0] = 1;
        for (n : 0 .. N - 1) {
            term[n] = 1;
            has_voted[n] = 1;
            log[n] = 1;
            stored[n] = 1;
            run node(n)
        }
    }
}
