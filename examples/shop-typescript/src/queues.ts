import { Regent } from "regent-client";
import type { Order } from "./database.js";
import { traceHeaders } from "./tracing.js";

export interface Mail {
  to: string;
  subject: string;
  /** The subject of a mail to send a week later. */
  followUp?: string;
}

export const regent = new Regent({ messageHeaders: traceHeaders });
export const orders = regent.queue<Order>("shop.orders");
export const mail = regent.queue<Mail>("shop.mail");
export const reports = regent.queue<{ to: string }>("shop.reports");
