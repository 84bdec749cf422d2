// Fits a worker's pops to its link, and keeps the lease of a pop alive while its response arrives.
import { clock } from "./clock.js";
import { Lease } from "./lease.js";

/** A response should take about this long to arrive. */
const DOWNLOAD_MS = 5000;
const FIRST_BYTES_MAX = 2 << 20;
const BYTES_MIN = 16 << 10;
/** Buffers make a short download look faster than the link is. */
const GROWTH_MAX = 8;
const MESSAGES_BEGIN = ',"messages":[';
const HEAD_BYTES_MAX = 64 << 10;

/** The part of a response that has arrived. */
interface Download {
  startedAt: number;
  endedAt: number;
  bytes: number;
  /** The first bytes, until they contain the fields before the messages. */
  head?: Uint8Array;
  /** Stands in for the pop's lease, and has no lanes. */
  lease?: Lease;
}

export class Link {
  #bytesMax = FIRST_BYTES_MAX;
  #requestedAt = 0;
  #download: Download | undefined;

  /** `keepAlive` must renew a lease for as long as it has users. */
  constructor(
    private readonly leaseSeconds: number,
    private readonly keepAlive: (lease: Lease) => void,
  ) {}

  /** Begins an attempt to pop, and returns its limits as parameters. If the previous response broke off, the next is smaller. */
  begin(batch: number): string {
    const broken = this.end();
    if (broken?.lease) this.#bytesMax = Math.max(Math.min(this.#bytesMax, broken.bytes / 2), BYTES_MIN);
    this.#requestedAt = clock.now();
    return `&batch=${batch}&partitions=${batch}&maxBytes=${Math.round(this.#bytesMax)}`;
  }

  readonly onData = (chunk: Uint8Array): void => {
    const now = clock.now();
    const download = (this.#download ??= { startedAt: now, endedAt: now, bytes: 0, head: chunk });
    if (download.head && download.bytes > 0) download.head = Buffer.concat([download.head, chunk]);
    download.bytes += chunk.length;
    download.endedAt = now;
    if (download.head) this.#readHead(download, download.head);
  };

  /** Learns from a complete response, and returns when the latest request that granted or renewed its lease was sent. */
  complete(): number {
    const download = this.end();
    if (download) {
      const { startedAt, endedAt, bytes } = download;
      const carried = bytes * Math.min(DOWNLOAD_MS / (endedAt - startedAt), GROWTH_MAX);
      this.#bytesMax = Math.max(carried, carried < bytes ? BYTES_MIN : this.#bytesMax);
    }
    return download?.lease?.renewedAt ?? this.#requestedAt;
  }

  end(): Download | undefined {
    const download = this.#download;
    if (download?.lease) download.lease.users = 0;
    this.#download = undefined;
    return download;
  }

  #readHead(download: Download, start: Uint8Array): void {
    const head = Buffer.from(start.buffer, start.byteOffset, start.length);
    const end = head.indexOf(MESSAGES_BEGIN);
    if (end >= 0 || head.length > HEAD_BYTES_MAX) download.head = undefined;
    const { leaseId, leaseSeconds = this.leaseSeconds } = end < 0 ? {} : parseHead(head.toString("utf8", 0, end));
    if (!leaseId) return;
    download.lease = new Lease(leaseId, false, leaseSeconds * 1000, download.startedAt);
    download.lease.users = 1;
    this.keepAlive(download.lease);
  }
}

function parseHead(text: string): { leaseId?: string; leaseSeconds?: number } {
  try {
    return JSON.parse(`${text}}`) as object;
  } catch {
    return {};
  }
}
