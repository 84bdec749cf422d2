import { Regent } from "regent-client";

export interface Order {
  id: string;
  customer: string;
  total: number;
  workSeconds?: number;
}

export const orders = new Regent().queue<Order>("orders");
