interface Member {
  /** It has no jobs, and all of its acks are confirmed. */
  readonly idle: boolean;
  wake(): void;
}

/** What a pop has found: jobs, none yet because they are on their way, only jobs that cannot run now, or none at all. */
export type Finding = "jobs" | "arriving" | "pending" | "empty";

/** Ends workers with `untilEmpty` together, because a job of one can push to the queue of another. */
export class Drain {
  readonly #members = new Set<Member>();
  /** The members whose pop has found nothing since the last job of any member ended. */
  #empty = new Map<Member, Finding>();

  get isIdle(): boolean {
    return [...this.#members].every((member) => member.idle);
  }

  get isDone(): boolean {
    return [...this.#members].every((member) => this.#empty.has(member));
  }

  get hasPending(): boolean {
    return [...this.#empty.values()].includes("pending");
  }

  isEmpty(member: Member): boolean {
    return this.#empty.has(member);
  }

  join(member: Member): void {
    this.#members.add(member);
  }

  leave(member: Member): void {
    this.#members.delete(member);
    this.#wakeAll();
  }

  /** Call it before a pop, and call the result with what that pop has found. */
  beginPop(member: Member): (finding: Finding) => void {
    // A job that was unfinished when the pop began can hide the rest of its partition, or push further jobs.
    const empty = this.isIdle ? this.#empty : undefined;
    return (finding) => {
      // With a new map, the other pops that are under way no longer count.
      if (finding === "jobs") this.#empty = new Map();
      else if (finding !== "arriving") empty?.set(member, finding);
      this.#wakeAll();
    };
  }

  #wakeAll(): void {
    for (const member of this.#members) member.wake();
  }
}
