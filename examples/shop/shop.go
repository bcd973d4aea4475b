// Package shop is a typical small service. Its business logic is unaware of idempotency, and needs no changes. It
// imports GORM and, only in Open, the library and its local PostgreSQL server.
package shop

import (
	"context"
	"errors"

	"gorm.io/gorm"
)

type Order struct {
	ID       uint   `json:"id"`
	Customer string `json:"customer"`
	Article  string `json:"article"`
	Quantity int    `json:"quantity"`
}

type Movement struct {
	ID      uint
	Article string
	Change  int
}

type Invoice struct {
	ID      uint
	OrderID uint
}

// Orders is a repository. Like Stock and Invoices, it has its own handle.
type Orders struct{ db *gorm.DB }

func (r Orders) Create(ctx context.Context, order *Order) error {
	return r.db.WithContext(ctx).Create(order).Error
}

type Stock struct{ db *gorm.DB }

func (r Stock) Take(ctx context.Context, article string, quantity int) error {
	return r.db.WithContext(ctx).Create(&Movement{Article: article, Change: -quantity}).Error
}

type Invoices struct{ db *gorm.DB }

func (r Invoices) Send(ctx context.Context, order uint) error {
	return r.db.WithContext(ctx).Create(&Invoice{OrderID: order}).Error
}

type Service struct {
	orders   Orders
	stock    Stock
	invoices Invoices
}

func NewService(db *gorm.DB) Service {
	return Service{orders: Orders{db: db}, stock: Stock{db: db}, invoices: Invoices{db: db}}
}

// Place writes to three tables, two of them concurrently, without a transaction.
func (s Service) Place(ctx context.Context, order *Order) error {
	taken := make(chan error, 1)
	go func() { taken <- s.stock.Take(ctx, order.Article, order.Quantity) }()
	if err := errors.Join(s.orders.Create(ctx, order), <-taken); err != nil {
		return err
	}
	return s.invoices.Send(ctx, order.ID)
}
